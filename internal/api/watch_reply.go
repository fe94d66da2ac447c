package api

import (
	"errors"
	"fmt"

	"google.golang.org/grpc/mem"

	"kvd/internal/base/threshold"
	"kvd/internal/base/wire"
	"kvd/internal/limit/admission"
	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/state/watch"
	"kvd/internal/transport/rpc"
)

// watchReply is a WatchResponse without its events, which the hub has already encoded.
type watchReply struct {
	header    state.Header
	id        int64
	created   bool
	canceled  bool
	compacted int64
	reason    string
	fragment  bool
}

const (
	watchHeadBytes = 96 // enough for the fields before the events, excluding the reason
	// joinBytes is the size up to which events are copied into the response's buffer, because a
	// second buffer would cost more than the copy.
	joinBytes = 1 << 10
)

// encode encodes the response. events are encoded WatchResponse.events fields, which are shared
// with other watchers.
func (r *watchReply) encode(events [][]byte) *rpc.Message {
	head := r.append(make([]byte, 0, watchHeadBytes+len(r.reason)))
	if len(events) == 0 {
		return newMessage(head)
	}
	out := append(make(mem.BufferSlice, 0, 1+len(events)), mem.SliceBuffer(head))
	for _, e := range events {
		out = append(out, mem.SliceBuffer(e))
	}
	return &rpc.Message{Data: out}
}

// smallReply implements rpc.Encoder for a response with at most joinBytes of events.
type smallReply struct {
	watchReply
	events  []byte
	written int // bytes written by the last AppendTo
}

func (r *smallReply) Size() int { return watchHeadBytes + len(r.events) }

func (r *smallReply) AppendTo(b []byte) []byte {
	before := len(b)
	b = append(r.append(b), r.events...)
	r.written = len(b) - before
	return b
}

// queueEvents is like queue, for a response with events. It encodes a small one directly into the
// connection's write buffer, because each event needs a response for each of its watchers.
func (w *watchStream) queueEvents(r *watchReply, events []byte) error {
	if len(events) > joinBytes {
		return w.queue(r.encode([][]byte{events}))
	}
	w.stall.Begin()
	defer w.stall.End()
	w.small = smallReply{watchReply: *r, events: events}
	if err := w.call.stream.QueueEncoded(&w.small); err != nil {
		return err
	}
	w.call.sent.Add(1)
	w.watches.countSent(w.call.account, w.small.written)
	return nil
}

func (r *watchReply) size() int {
	var head [watchHeadBytes]byte
	return len(r.append(head[:0]))
}

func (r *watchReply) append(b []byte) []byte {
	b = appendHeader(b, r.header)
	b = wire.AppendInt(b, 2, uint64(r.id))
	b = wire.AppendBool(b, 3, r.created)
	b = wire.AppendBool(b, 4, r.canceled)
	b = wire.AppendInt(b, 5, uint64(r.compacted))
	b = wire.AppendNonEmpty(b, 6, r.reason)
	return wire.AppendBool(b, 7, r.fragment)
}

// appendHeader appends the header as field 1 of a response. A header is at most 127 bytes, so its
// length fits into one byte.
func appendHeader(b []byte, h state.Header) []byte {
	at := len(b) + 2
	b = h.AppendTo(append(b, 1<<3|byte(wire.Bytes), 0))
	b[at-1] = byte(len(b) - at)
	return b
}

// sendFragments sends a response in fragments that stay below limit bytes. Each fragment contains at
// least one event.
func (w *watchStream) sendFragments(r *watchReply, encoded []byte, limit int) error {
	events := splitEvents(encoded)
	r.fragment = true
	for len(events) > 0 {
		n := 1
		size := r.size() + len(events[0])
		for n < len(events) && size+len(events[n]) < limit {
			size += len(events[n])
			n++
		}
		r.fragment = n < len(events)
		if err := w.queue(r.encode(events[:n])); err != nil {
			return err
		}
		events = events[n:]
	}
	return nil
}

// splitEvents splits concatenated events fields into individual fields.
func splitEvents(encoded []byte) [][]byte {
	var events [][]byte
	r := wire.Read(encoded)
	for r.Next() {
		events = append(events, r.Raw())
	}
	if r.Err() != nil {
		panic("api: cannot decode encoded events") // This process encoded them.
	}
	return events
}

const (
	// largeFragmentBytes is the fragment size for a large revision.
	largeFragmentBytes = threshold.LargeFragmentBytes
	// decodedEventBytes is the overhead of a decoded event in addition to its keys and values.
	decodedEventBytes = 128
)

// sendLarge sends the events of a large revision, using memory from the range budget. It sends
// fragments if the client has requested them, and a single response otherwise. Nothing else is sent
// on the stream in the meantime, because clients merge only consecutive fragments.
func (w *watchStream) sendLarge(r watchReply, m *watch.Message) error {
	threshold.Crossed(threshold.LargeRevision)
	t := m.Watcher.Tag.(*watcherTag)
	budget := w.watches.budget
	for {
		w.call.stream.Flush() // Earlier messages must not wait for this one.
		maxBytes := int(budget.Available())
		if t.fragment {
			maxBytes = min(maxBytes, largeFragmentBytes)
		}
		part, err := m.Large.NextPart(w.ctx, maxBytes)
		if err == nil && !part.Last && !t.fragment {
			err = admission.ErrNoMemory
		}
		if err != nil {
			return w.cancelLarge(r, m, err)
		}
		if part.Count == 0 { // The watcher's filters have removed all events.
			return nil
		}
		r.fragment = !part.Last
		if sent, err := w.sendPart(r, m, part); !sent || part.Last {
			return err
		}
	}
}

// sendPart sends one part, and holds its memory until the connection has taken it. If the part
// cannot be produced, sendPart cancels the watcher. An error terminates the stream.
func (w *watchStream) sendPart(r watchReply, m *watch.Message, part watch.Part) (sent bool, err error) {
	bytes := int64(part.Bytes)
	account := m.Watcher.Tag.(*watcherTag).account
	if w.call.stream.InProcess() {
		bytes = admission.DecodedCostFactor * (bytes + int64(part.Count)*decodedEventBytes)
	}
	memory := w.watches.budget.Reserve(&account.Account, nil)
	if err := memory.Await(w.ctx, bytes); err != nil {
		return false, w.cancelLarge(r, m, err)
	}
	defer memory.Release()
	events, err := m.Large.Encode(w.ctx, part)
	if err != nil {
		return false, w.cancelLarge(r, m, err)
	}
	if err = w.queue(r.encode([][]byte{events})); err == nil {
		err = w.awaitSent()
	}
	return err == nil, err
}

// cancelLarge cancels a watcher that cannot receive the events of m. If the events are too large,
// the response reports them as compacted although they are not. That makes clients read the keys
// again and watch from the new revision. After any other kind of cancellation, clients would
// request the same revision forever.
func (w *watchStream) cancelLarge(r watchReply, m *watch.Message, why error) error {
	r.header.Revision = 0
	r.fragment = false
	r.canceled = true
	switch {
	case w.ctx.Err() != nil:
		return w.endError(w.ctx)
	case errors.Is(why, mvcc.ErrCompacted):
		r.compacted = max(w.watches.hub.Compacted(), m.Revision+1)
	case errors.Is(why, admission.ErrNoMemory):
		limit := w.watches.budget.Available()
		r.compacted = m.Revision + 1
		r.reason = fmt.Sprintf("etcdserver: the events of revision %d need more memory than range-memory-bytes (%d) "+
			"allows at once; read the keys again and watch from the new revision, "+
			"or enable fragmentation on the watch; the cluster's operator can raise that option", m.Revision, limit)
		w.watches.budget.CountRejection()
		w.watches.logger.Warn("canceled a watcher because the events of one revision exceed range-memory-bytes",
			"revision", m.Revision, "range-memory-bytes", limit, "client", clientOf(w.ctx))
	default:
		r.header.Revision = m.Revision - 1
		r.reason = why.Error()
		w.watches.logger.Error("canceled a watcher because its history cannot be read", "error", why)
	}
	m.Watcher.Tag.(*watcherTag).failed = true
	m.Watcher.Fail()
	delete(w.idle, m.Watcher)
	return w.queue(r.encode(nil))
}
