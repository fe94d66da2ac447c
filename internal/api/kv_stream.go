package api

import (
	"errors"
	"math"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/base/wire"
	"kvd/internal/limit/admission"
	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/transport/rpc"
)

// firstChunk is the number of keys in the first message of a RangeStream. Later messages grow until
// they are about as large as the request size limit.
const firstChunk = 10

// rangeStream serves a range request as a series of messages, all at the same revision. Only the
// last message carries the header and the Count and More fields.
func (k *kv) rangeStream(c *streamCall) error {
	in, err := c.receive()
	if err != nil {
		return err
	}
	r, err := state.DecodeRange(in)
	if err != nil {
		return c.malformed(err)
	}
	if err := checkRangeStream(r); err != nil {
		return err
	}
	if err := c.authorizeRequest(r); err != nil && (r.Serializable || !isAnonymous(err)) {
		return err
	}
	c.request = r
	if !r.Serializable {
		if err := k.member.Barrier(c.ctx); err != nil {
			return err
		}
		if err := c.authorizeRequest(r); err != nil { // Authentication may have been enabled or disabled.
			return err
		}
	}
	permitted := callerMay(c.ctx, &state.Request{Range: &pb.RangeRequest{Key: r.Key, RangeEnd: r.RangeEnd}})
	if r.CountOnly {
		m := k.meters.newMeter(c.ctx) // Counting reserves no memory.
		v, page, err := k.rangeNow(r, permitted, m)
		m.releaseSlot()
		if err != nil {
			return err
		}
		return c.send(encodeChunk(page, k.header(v), true))
	}
	if r.SortTarget != pb.RangeRequest_KEY {
		return k.sendSorted(c, r, permitted)
	}
	r.SortOrder = pb.RangeRequest_NONE // Chunks are already in key order.
	return k.sendChunks(c, r, permitted)
}

// sendSorted reads a whole range and sends it in several messages. A result that is not sorted by key
// cannot be read in chunks, because the chunks would overlap.
func (k *kv) sendSorted(c *streamCall, r *pb.RangeRequest, permitted permission) error {
	m := k.meters.newMeter(c.ctx)
	defer m.memory.Release()
	v, page, err := k.rangeNow(r, permitted, m)
	m.releaseSlot()
	if err != nil {
		return err
	}
	header := k.header(v)
	for limit := int64(firstChunk); ; {
		n := min(limit, int64(len(page.KVs)))
		chunk := state.RangeReply{Revision: page.Revision, KVs: page.KVs[:n]}
		page.KVs = page.KVs[n:]
		last := len(page.KVs) == 0
		if last {
			chunk.More = page.More
			chunk.Count = page.Count
		}
		size := chunk.Size(header)
		if err := c.send(encodeChunk(&chunk, header, last)); err != nil || last {
			return err
		}
		if err := permitted(k.member.View()); err != nil { // The permission may have been revoked in the meantime.
			return err
		}
		limit = nextChunk(limit, size, k.o.MaxRequestBytes)
	}
}

func (k *kv) sendChunks(c *streamCall, r *pb.RangeRequest, permitted permission) error {
	left := int64(math.MaxInt64) // A negative limit means no limit, and results in a single message.
	if r.Limit != 0 {
		left = r.Limit
	}
	v := k.member.View()
	header := k.header(v)
	if r.Revision <= 0 {
		r.Revision = header.Revision
	}
	sent := int64(0)
	for limit := int64(firstChunk); ; {
		r.Limit = min(limit, left)
		if err := permitted(k.member.View()); err != nil { // The permission may have been revoked in the meantime.
			return err
		}
		began := time.Now()
		m := k.meters.newMeter(c.ctx)
		page, err := readChunk(m, v, r, r.Limit == left)
		if errors.Is(err, mvcc.ErrViewTooOld) {
			m.memory.Release()
			v = k.member.View() // The next attempt may find that the revision is compacted.
			continue
		}
		k.metrics.ranges.observe(time.Since(began), err)
		if err != nil {
			m.memory.Release()
			return err
		}
		n := int64(len(page.KVs))
		sent += n
		left -= n
		last := !page.More || left == 0
		chunk := state.RangeReply{Revision: header.Revision, KVs: page.KVs}
		if last {
			// This query counted only the keys after those that were already sent.
			chunk.More = page.More
			chunk.Count = sent - n + page.Count
		}
		size := chunk.Size(header)
		err = c.send(encodeChunk(&chunk, header, last))
		m.memory.Release() // The transport may still hold one flow-control window of the message.
		if err != nil || last {
			return err
		}
		kv, err := mvcc.Parse(page.KVs[n-1])
		if err != nil {
			return err
		}
		r.Key = append(append(make([]byte, 0, len(kv.Key)+1), kv.Key...), 0)
		limit = nextChunk(r.Limit, size, k.o.MaxRequestBytes)
	}
}

// readChunk reads the keys for one message. The chunk that reaches the request's limit must also
// count the keys beyond that limit.
func readChunk(m *meter, v *state.View, r *pb.RangeRequest, reachesLimit bool) (*state.RangeReply, error) {
	defer m.releaseSlot()
	for {
		page, err := m.on(v).RangeUpToLimit(r)
		if err == nil && page.More && reachesLimit {
			page, err = m.on(v).Range(r)
		}
		if !errors.Is(err, admission.ErrMemoryBusy) {
			return page, err
		}
		if err := m.awaitMemory(v, &state.Request{Range: r}); err != nil {
			return nil, err
		}
	}
}

// nextChunk returns the key limit of the next message, so that its size approaches target.
func nextChunk(limit int64, size, target int) int64 {
	switch {
	case size < target/2:
		return limit * 2
	case size > target*2:
		return max(limit/2, 1)
	}
	return limit
}

// encodeChunk encodes a RangeStreamResponse. Only the last message carries the header and the Count
// and More fields.
func encodeChunk(r *state.RangeReply, h state.Header, last bool) *rpc.Message {
	list := &longReply{kvs: r.KVs}
	if last {
		list = newLongRangeReply(r, h)
	}
	size := list.size()
	prefix := wire.AppendLength(nil, 1, size) // The message has a single field.
	list.head = append(prefix, list.head...)
	return rpc.MessageOf(list, len(prefix)+size)
}
