package api

import (
	"slices"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/prefetch"
	"kvd/internal/base/wire"
	"kvd/internal/limit/admission"
	"kvd/internal/state"
	"kvd/internal/transport/rpc"
)

// replyMessage converts a reply to a message and counts its bytes. A reply that is not yet encoded
// is marshaled with package proto.
func (c *core) replyMessage(to *account, reply any) (*rpc.Message, error) {
	m, ready := reply.(*rpc.Message)
	if !ready {
		b, err := proto.Marshal(reply.(proto.Message))
		if err != nil {
			return nil, status.Errorf(codes.Internal, "grpc: error while marshaling: %v", err)
		}
		m = newMessage(b)
	}
	c.countSent(to, m.Data.Len())
	return m, nil
}

func (c *core) countSent(to *account, bytes int) {
	c.metrics.sentBytes.Add(float64(bytes))
	to.sent.Add(int64(bytes))
}

// countReceived counts a request or a stream message.
func (c *core) countReceived(from *account, bytes int) {
	c.metrics.receivedBytes.Add(float64(bytes))
	from.calls.Add(1)
	from.received.Add(int64(bytes))
}

// newMessage wraps encoded bytes in a message.
func newMessage(b []byte) *rpc.Message {
	return &rpc.Message{Data: mem.BufferSlice{mem.SliceBuffer(b)}}
}

// reply is a response that encodes itself, such as the replies of package state.
type reply interface {
	AppendTo(b []byte, h state.Header) []byte
}

// sized is a reply that knows its encoded size.
type sized interface {
	reply
	Size(h state.Header) int
}

// encode encodes a reply with its header.
func encode(r reply, h state.Header) *rpc.Message {
	if page, ok := r.(*state.RangeReply); ok {
		return encodeRange(page, h, nil)
	}
	return encodeWhole(r, h, encodedSize(r, h))
}

// encodedSize returns an upper bound of a reply's encoded size.
func encodedSize(r reply, h state.Header) int {
	if s, ok := r.(sized); ok {
		return s.Size(h)
	}
	return shortReplyBytes
}

// encodeWhole encodes a reply of the given size into a single buffer.
func encodeWhole(r reply, h state.Header, size int) *rpc.Message {
	if size <= smallBytes || size > bufferBytes {
		return newMessage(r.AppendTo(make([]byte, 0, size), h))
	}
	buf := buffers.Get(size)
	*buf = r.AppendTo((*buf)[:0], h)
	return &rpc.Message{Data: mem.BufferSlice{mem.NewBuffer(buf, buffers)}}
}

const (
	// shortReplyBytes is enough for a header and a few integers.
	shortReplyBytes = 128
	// smallBytes is the size up to which a reply is encoded without a pooled buffer.
	smallBytes = 2 << 10
	// bufferBytes is the size of the largest pooled buffer. A larger range response is encoded
	// while it is sent; see longReply.
	bufferBytes = 32 << 10
)

// encodeRange encodes a range response. If m is not nil, the message takes ownership of the meter's
// reservation and of r.KVs, and releases both after it has been sent.
func encodeRange(r *state.RangeReply, h state.Header, m *meter) *rpc.Message {
	size := r.Size(h)
	if size <= bufferBytes {
		m.release()
		return encodeWhole(r, h, size)
	}
	list := newLongRangeReply(r, h)
	if m != nil {
		list.sent = m.memory.WhenSent()
		list.lists = &m.meters.lists
		list.index = r.KVs
	}
	return rpc.MessageOf(list, size)
}

// encodeReserved encodes a reply and releases its reservation after the reply has been sent.
func encodeReserved(r sized, h state.Header, of *admission.Reservation) *rpc.Message {
	size := r.Size(h)
	if size <= bufferBytes {
		of.Release()
		return encodeWhole(r, h, size)
	}
	buf := r.AppendTo(make([]byte, 0, size), h)
	return rpc.MessageOf(&longReply{head: buf, sent: of.WhenSent()}, len(buf))
}

// buffers pools buffers of up to bufferBytes. Unlike gRPC's pool, it does not clear them, because
// they are always written before they are read.
var buffers = &bufferPool{}

// bufferStep is the granularity of buffer sizes. It is small because the response budget counts the
// length of a queued response, not the capacity of its buffer.
const bufferStep = 1 << 10

// bufferPool has one pool for each multiple of bufferStep.
type bufferPool struct {
	free [bufferBytes/bufferStep + 1]sync.Pool
}

// Get returns an empty buffer with a capacity of at least length, which must not exceed
// bufferBytes.
func (p *bufferPool) Get(length int) *[]byte {
	steps := (length + bufferStep - 1) / bufferStep
	if b, ok := p.free[steps].Get().(*[]byte); ok {
		*b = (*b)[:0]
		return b
	}
	return new(make([]byte, 0, steps*bufferStep))
}

// Put returns a buffer to the pool.
func (p *bufferPool) Put(b *[]byte) {
	if cap(*b) <= bufferBytes {
		p.free[cap(*b)/bufferStep].Put(b)
	}
}

// Field numbers of RangeResponse, and the maximum size of a field's tag and length.
const (
	fieldKVs       = 2
	fieldMore      = 3
	fieldCount     = 4
	maxPrefixBytes = 16
)

// longReply is an rpc.Source that encodes a response while it is being sent. Each key-value pair is
// therefore copied only once, from the keyspace into the connection's write buffer. The fields
// head, value, kvs and tail hold the unsent remainder, in that order.
type longReply struct {
	head  []byte // the fields before the pairs, or the tag and length of a partly sent pair
	value []byte // the rest of the partly sent pair
	kvs   [][]byte
	tail  []byte

	prefix [maxPrefixBytes]byte // backing array for head
	sent   func()               // may be nil
	lists  *listPool            // receives index after the response has been sent; may be nil
	index  [][]byte             // the original value of kvs
}

// newLongRangeReply returns a longReply that encodes a RangeResponse.
func newLongRangeReply(r *state.RangeReply, h state.Header) *longReply {
	return &longReply{
		head: (&state.RangeReply{Revision: r.Revision}).AppendTo(nil, h),
		kvs:  r.KVs,
		tail: wire.AppendInt(wire.AppendBool(nil, fieldMore, r.More), fieldCount, uint64(r.Count)),
	}
}

// size returns the number of unsent bytes.
func (r *longReply) size() int {
	n := len(r.head) + len(r.value) + len(r.tail)
	for _, kv := range r.kvs {
		n += wire.SizeBytes(fieldKVs, len(kv))
	}
	return n
}

// AppendNext implements rpc.Source.
func (r *longReply) AppendNext(b []byte, n int) []byte {
	end := len(b) + n
	for {
		b = appendUpTo(appendUpTo(b, end, &r.head), end, &r.value)
		kvs := r.kvs
		for len(kvs) > 0 && len(b)+maxPrefixBytes+len(kvs[0]) <= end {
			if len(kvs) > prefetchAhead {
				prefetch.Bytes(kvs[prefetchAhead])
			}
			b = wire.AppendBytes(b, fieldKVs, kvs[0])
			kvs = kvs[1:]
		}
		r.kvs = kvs
		if len(b) == end || len(kvs) == 0 {
			return appendUpTo(b, end, &r.tail)
		}
		r.head = wire.AppendLength(r.prefix[:0], fieldKVs, len(kvs[0]))
		r.value = kvs[0]
		r.kvs = kvs[1:]
	}
}

// prefetchAhead is how many pairs ahead of the copy position are prefetched into the CPU cache.
const prefetchAhead = 4

// appendUpTo moves bytes from the start of *rest to b until len(b) == end or *rest is empty.
func appendUpTo(b []byte, end int, rest *[]byte) []byte {
	n := min(len(*rest), end-len(b))
	b = append(b, (*rest)[:n]...)
	*rest = (*rest)[n:]
	return b
}

// Close implements rpc.Source.
func (r *longReply) Close() {
	if r.sent != nil {
		r.sent()
	}
	if r.lists != nil {
		r.lists.free(r.index)
	}
}

// listPool recycles the pair slices of large range responses. Without it, these slices would be the
// only garbage that such a response produces, and collecting them would account for a tenth of its
// cost.
type listPool struct{ pool sync.Pool } // of empty *[][]byte

// pooledKVs is the minimum capacity of a recycled slice.
const pooledKVs = 2 << 10

// grow is like slices.Grow, but uses the pool. It skips a pooled slice that is far too large,
// because the range budget would not count the excess.
func (l *listPool) grow(kvs [][]byte, n int) [][]byte {
	if need := len(kvs) + n; need >= pooledKVs {
		if free, ok := l.pool.Get().(*[][]byte); ok && need <= cap(*free) && cap(*free) <= 2*need {
			return append(*free, kvs...)
		}
	}
	return slices.Grow(kvs, n)
}

// free recycles a slice that is no longer referenced.
func (l *listPool) free(kvs [][]byte) {
	if cap(kvs) >= pooledKVs {
		clear(kvs)
		l.pool.Put(new(kvs[:0]))
	}
}
