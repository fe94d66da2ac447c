package http2

import (
	"errors"
	"sync"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/mem"
)

const (
	// batchBytes is the buffer size at which no more DATA frames are added to a write. Including
	// the last frame, a write then stays below 64 KiB, which the kernel handles as one packet.
	// Slightly larger writes would each need a second packet.
	batchBytes = 47 << 10
	// maxBufferedOut is the number of buffered output bytes above which the server stops reading
	// from the client.
	maxBufferedOut = 256 << 10
	// maxQueuedOut is the corresponding limit for response data in the stream queues. It is large
	// so that small requests rarely have to wait for large responses.
	maxQueuedOut = 64 << 20
)

// ErrTooLarge means that a header is larger than the client accepts.
var ErrTooLarge = errors.New("http2: the header exceeds the peer's size limit")

// outbox holds the output that has not yet been written to a connection. It is guarded by Conn.mu.
type outbox struct {
	buf          []byte // frames for the next write
	spare        []byte // a free buffer
	sendWindow   int64  // the connection's send window, in bytes
	readyStreams []*Stream
	unsent       int // bytes in the queues of all streams
	encoder      encoder

	initialStreamWindow int64 // the send window of new streams
	maxHeaderList       int64 // the client's SETTINGS_MAX_HEADER_LIST_SIZE; -1 if unlimited

	buffers *sync.Pool // holds *[]byte with capacity for batchBytes plus a frame

	writing   bool       // a goroutine is in flush and will also write newly added frames
	scheduled bool       // a goroutine is about to call flush
	drained   *sync.Cond // signaled when a write finishes, a handler returns, a stream resumes or the connection closes
}

// fits reports whether the header and trailer of a response are within the client's size limit.
func (o *outbox) fits(resp *Response) bool {
	if o.maxHeaderList < 0 {
		return true
	}
	for _, fields := range [][]hpack.HeaderField{resp.Header, resp.Trailer} {
		var size int64
		for _, f := range fields {
			size += int64(f.Size())
		}
		if size > o.maxHeaderList {
			return false
		}
	}
	return true
}

// typicalHeaderBytes is enough bytes for the encoded header of nearly every response.
const typicalHeaderBytes = 64

func (o *outbox) appendHeaders(stream uint32, fields []hpack.HeaderField, end bool) {
	o.grow(typicalHeaderBytes)
	o.buf = o.encoder.appendHeaders(o.buf, stream, fields, end)
}

// fitsFrame reports whether n bytes can be sent immediately in a single frame.
func (o *outbox) fitsFrame(s *Stream, n int) bool {
	return n <= maxFrame && int64(n) <= s.sendWindow && int64(n) <= o.sendWindow && len(o.buf) < batchBytes
}

// appendData appends a DATA frame. The caller must have checked fitsFrame.
func (o *outbox) appendData(s *Stream, n int, head []byte, data mem.BufferSlice) {
	o.grow(n)
	o.buf = append(appendFrameHeader(o.buf, n, http2.FrameData, 0, s.id), head...)
	for _, b := range data {
		o.buf = append(o.buf, b.ReadOnlyData()...)
		b.Free()
	}
	s.sendWindow -= int64(n)
	o.sendWindow -= int64(n)
}

// appendEncoded is like appendData, but takes the payload from an encoder that appends at most size
// bytes.
func (o *outbox) appendEncoded(s *Stream, size int, e Encoder) {
	o.grow(size)
	head := len(o.buf)
	o.buf = e.AppendTo(appendFrameHeader(o.buf, 0, http2.FrameData, 0, s.id))
	n := len(o.buf) - head - frameHeaderLen
	setFrameHeader(o.buf[head:], n, 0)
	s.sendWindow -= int64(n)
	o.sendWindow -= int64(n)
}

// enqueue adds a stream to readyStreams if it has queued data and an open window.
func (o *outbox) enqueue(s *Stream) {
	if !s.queuedForWrite && s.unsent > 0 && s.sendWindow > 0 {
		s.queuedForWrite = true
		o.readyStreams = append(o.readyStreams, s)
	}
}

// dequeue removes and returns the next stream that may send data, or nil if there is none.
func (o *outbox) dequeue() *Stream {
	for len(o.readyStreams) > 0 && o.sendWindow > 0 {
		s := o.readyStreams[0]
		o.readyStreams[0] = nil
		o.readyStreams = o.readyStreams[1:]
		if len(o.readyStreams) == 0 {
			o.readyStreams = nil
		}
		s.queuedForWrite = false
		if !s.closed && s.unsent > 0 && s.sendWindow > 0 {
			return s
		}
	}
	return nil
}

// appendQueuedData appends a DATA frame with as much of the stream's first queued Response as fits.
// The frame never extends into the next Response, because some gRPC clients decode only one message
// per frame.
func (o *outbox) appendQueuedData(s *Stream) {
	limit := int(min(maxFrame, s.sendWindow, o.sendWindow))
	n := -s.offset
	for i := 0; n < limit && s.queue[i] != nil; i++ {
		n += s.queue[i].Len()
	}
	n = min(n, limit)
	o.grow(n)
	o.buf = appendFrameHeader(o.buf, n, http2.FrameData, 0, s.id)
	s.sendWindow -= int64(n)
	o.sendWindow -= int64(n)
	s.unsent -= n
	o.unsent -= n
	for n > 0 {
		left := s.queue[0].Len() - s.offset
		took := min(left, n)
		o.buf = appendPart(o.buf, s.queue[0], s.offset, took)
		n -= took
		if took < left {
			s.offset += took
			break
		}
		s.offset = 0
		s.queue[0].Free()
		s.queue[0] = nil
		s.queue = s.queue[1:]
	}
	if s.queue[0] == nil {
		s.queue = s.queue[1:]
	}
	if len(s.queue) == 0 {
		s.queue = nil
	}
}

const (
	// minBuffer is the size of the smallest buffer.
	minBuffer = 256
	// maxIdleBuffer is the size of the largest buffer that an idle connection keeps.
	maxIdleBuffer = 2 << 10
)

// grow ensures that the buffer has capacity for a frame with n bytes of payload. Leaving this to
// append would produce buffers of other capacities, which recycleBuffer discards instead of
// reusing.
func (o *outbox) grow(n int) {
	need := len(o.buf) + frameHeaderLen + n
	if need <= cap(o.buf) {
		return
	}
	if need <= maxIdleBuffer {
		o.buf = append(make([]byte, 0, min(max(2*need, minBuffer), maxIdleBuffer)), o.buf...)
		return
	}
	b, ok := o.buffers.Get().(*[]byte)
	if !ok {
		b = new([]byte)
		*b = make([]byte, 0, batchBytes+2*maxFrame)
	}
	old := o.buf
	o.buf = append((*b)[:0], old...)
	o.recycleBuffer(old)
}

// takeBuffer returns the frames to write. The caller must pass the buffer to recycleBuffer
// afterward.
func (o *outbox) takeBuffer() []byte {
	b := o.buf
	o.buf = o.spare[:0]
	o.spare = nil
	return b
}

// putBack takes back a buffer after a write that sent only its first n bytes. It places the
// unwritten bytes ahead of any frames that were appended during the write.
func (o *outbox) putBack(b []byte, n int) {
	if n < len(b) {
		added := o.buf
		o.buf = b[:copy(b, b[n:])]
		if need := len(o.buf) + len(added); need > cap(o.buf) {
			o.buf = append(make([]byte, 0, need), o.buf...)
		}
		o.buf = append(o.buf, added...)
		b = added
	}
	o.recycleBuffer(b)
}

// recycleBuffer keeps a small buffer for this connection, and returns a large one to the pool that
// all connections share.
func (o *outbox) recycleBuffer(b []byte) {
	switch {
	case cap(b) == batchBytes+2*maxFrame:
		o.buffers.Put(&b)
	case cap(b) > maxIdleBuffer:
	case cap(o.buf) == 0:
		o.buf = b[:0]
	default:
		o.spare = b[:0]
	}
}

// ErrNoMemory means that a response was dropped because its client already has more than its fair
// share of unsent responses. The stream stays open, so the caller can still send an error.
var ErrNoMemory = errors.New("http2: too many responses are waiting to be read")

// Backlog accounts for the unsent bytes of one connection in a memory budget that all connections
// share. Its methods are called with the connection's lock held.
type Backlog interface {
	// Set records the number of unsent bytes. moved reports whether the client has just accepted
	// data. The final call passes 0 bytes.
	Set(bytes int, moved bool)
	// Fits reports whether a Droppable response of the given size may be queued behind the given
	// number of waiting bytes.
	Fits(size, waiting int) bool
}

// backlog tracks the unsent bytes of one connection. It is guarded by Conn.mu.
type backlog struct {
	Backlog        // nil until Options.Opened has returned
	writing   int  // bytes in the write that is in progress
	droppable int  // the sum of Stream.droppable
	congested bool // a response was dropped, and the client has accepted no data since
}

// countBacklog reports the current number of unsent bytes to the budget. moved is true if the
// client has accepted data. The caller must hold c.mu.
func (c *Conn) countBacklog(moved bool) {
	n := c.out.unsent + len(c.out.buf) + c.backlog.writing
	if c.writeFailed {
		n = 0
	}
	c.backlog.congested = c.backlog.congested && !moved
	if c.backlog.Backlog != nil {
		c.backlog.Set(n, moved)
	}
}

// mustDrop reports whether a response must be dropped instead of queued. The caller must hold c.mu.
func (c *Conn) mustDrop(resp *Response) bool {
	if !resp.Droppable {
		return false
	}
	size := resp.Data.Len()
	if resp.Encoder != nil {
		size = resp.Encoder.Size()
	}
	drop := !c.backlog.Fits(size, c.backlog.droppable)
	c.backlog.congested = c.backlog.congested || drop
	return drop
}

// Congested reports whether responses are being dropped because the client is not reading.
func (s *Stream) Congested() bool {
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.backlog.congested
}
