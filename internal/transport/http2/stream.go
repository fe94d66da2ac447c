package http2

import (
	"errors"
	"sync"
	"sync/atomic"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/mem"
)

// Stream is the server side of an HTTP/2 stream. Implementations of Exchange embed it. Once Begin
// has been called, any goroutine may call its methods.
type Stream struct {
	conn     *Conn
	exchange Exchange
	id       uint32
	memory   int64 // bytes charged to the connection's memoryShare

	// Owned by the read goroutine.
	contentLength int64 // body bytes still expected; -1 if unknown

	// detached is true when the connection no longer references the stream. Only the goroutine that
	// sends the response may access it.
	detached bool

	// Guarded by conn.mu.
	recvWindow   int64 // bytes that the client may still send
	consumed     int64 // bytes received for which no WINDOW_UPDATE has been sent yet
	sendWindow   int64
	held         bool // see Hold
	widened      bool // the window reduction of narrowWindow has been undone for this stream
	remoteClosed bool // the client has closed its side
	responded    bool // the response has begun
	closed       bool // nothing more will be sent
	trailerKnown bool // the response is complete; the stream ends once the queue is sent
	dataEnd      bool // if there is no trailer, an empty DATA frame ends the stream
	endsRequest  bool // see Response.EndsRequest

	unsent         int                 // bytes in queue
	droppable      int                 // bytes that a Droppable response has added to queue
	queue          []mem.Buffer        // nil follows the data of each Response
	offset         int                 // bytes of the first buffer that have been sent
	trailer        []hpack.HeaderField // sent after the queue
	queuedForWrite bool                // the stream is in outbox.readyStreams
	spaceFreed     *sync.Cond          // wakes Wait when the queue shrinks; nil until Wait first blocks
}

// ErrEnded means that nothing can be sent because the stream has ended.
var ErrEnded = errors.New("http2: the stream has ended")

// maxQueuedData is the queue size, in bytes, at which Wait blocks.
const maxQueuedData = 64 << 10

func (s *Stream) stream() *Stream { return s }

// Response is a complete response or one part of it.
type Response struct {
	Header  []hpack.HeaderField // set only in the first part; starts with :status
	Head    []byte              // sent before Data; Send copies it
	Data    mem.BufferSlice     // freed after it has been sent
	Encoder Encoder             // if not nil, generates the data in place of Head and Data
	// Trailer may be set only in the last part. A last part without a Trailer takes one of two
	// forms. If it has a Header, that header is the entire response. If it has none, the response
	// ends without trailers.
	Trailer []hpack.HeaderField
	Last    bool
	// EndsRequest, together with Last, tells the client not to send the rest of its request. This
	// requires a RST_STREAM frame, which makes some proxies drop a response that they have not yet
	// forwarded. gRPC clients end their requests without being told to.
	EndsRequest bool
	// Droppable allows Send to fail with ErrNoMemory. It is valid only for a complete response.
	Droppable bool
}

// Encoder encodes data directly into the write buffer, which avoids a separate allocation. Its
// methods are called with the connection's lock held.
type Encoder interface {
	Size() int // an upper bound on the bytes that AppendTo appends; AppendTo must append at least one
	AppendTo(b []byte) []byte
}

// Send adds part of the response to the pending output. It does not block. Unless it is called from
// Exchange.Run, the caller must then call Flush or FlushSoon.
func (s *Stream) Send(resp *Response) error {
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	if s.closed || s.trailerKnown {
		resp.Data.Free()
		return ErrEnded
	}
	if !c.out.fits(resp) {
		resp.Data.Free()
		c.reset(s, http2.ErrCodeInternal)
		return ErrTooLarge
	}
	if c.mustDrop(resp) {
		resp.Data.Free()
		return ErrNoMemory
	}
	c.sentSincePing = true
	if resp.Header != nil {
		s.responded = true
		c.out.appendHeaders(s.id, resp.Header, resp.Last && resp.Trailer == nil)
	}
	window := c.out.sendWindow
	s.sendData(resp)
	c.countBacklog(c.out.sendWindow < window)
	if resp.Last {
		s.trailerKnown = true
		s.trailer = resp.Trailer
		s.dataEnd = resp.Header == nil
		s.endsRequest = resp.EndsRequest
		if s.unsent == 0 {
			c.finish(s)
			s.detached = !s.queuedForWrite
		} else if s.spaceFreed != nil { // make Wait return ErrEnded
			s.spaceFreed.Broadcast()
		}
	}
	return nil
}

// sendData appends data to the output buffer. If a window or the buffer is full, it adds the data
// to the stream's queue instead.
func (s *Stream) sendData(resp *Response) {
	out := &s.conn.out
	if resp.Encoder != nil {
		size := resp.Encoder.Size()
		if s.unsent == 0 && out.fitsFrame(s, size) {
			out.appendEncoded(s, size, resp.Encoder)
			return
		}
		resp.Data = mem.BufferSlice{mem.SliceBuffer(resp.Encoder.AppendTo(make([]byte, 0, size)))}
	}
	n := len(resp.Head) + resp.Data.Len()
	switch {
	case n == 0:
	case s.unsent == 0 && out.fitsFrame(s, n):
		out.appendData(s, n, resp.Head, resp.Data)
	default:
		s.queueData(n, resp)
		out.enqueue(s)
	}
}

// queueData adds data to the queue.
func (s *Stream) queueData(n int, resp *Response) {
	if len(resp.Head) > 0 {
		s.queue = append(s.queue, mem.SliceBuffer(append([]byte(nil), resp.Head...)))
	}
	for _, b := range resp.Data {
		if b.Len() > 0 {
			s.queue = append(s.queue, b)
		} else {
			b.Free()
		}
	}
	s.queue = append(s.queue, nil)
	s.unsent += n
	s.conn.out.unsent += n
	if resp.Droppable {
		s.droppable += n
		s.conn.backlog.droppable += n
	}
}

// Wait blocks while maxQueuedData or more bytes are queued on the stream. It returns ErrEnded if
// the stream has ended or the last part of the response is already queued.
func (s *Stream) Wait() error { return s.waitBelow(maxQueuedData) }

// WaitSent is like Wait, but blocks until the queue is empty.
func (s *Stream) WaitSent() error { return s.waitBelow(1) }

func (s *Stream) waitBelow(bytes int) error {
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	for s.unsent >= bytes && !s.closed && !s.trailerKnown {
		if s.spaceFreed == nil {
			s.spaceFreed = sync.NewCond(&c.mu)
		}
		c.flushSoon() // the caller may not have flushed the queued data
		s.spaceFreed.Wait()
	}
	if s.closed || s.trailerKnown {
		return ErrEnded
	}
	return nil
}

// Backlogged reports whether the stream has data waiting for window or buffer space.
func (s *Stream) Backlogged() bool {
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	return s.unsent > 0
}

// Reset sends RST_STREAM unless the stream has ended.
func (s *Stream) Reset(code http2.ErrCode) {
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	if !s.closed {
		c.reset(s, code)
		c.flushSoon()
	}
}

// Flush writes the connection's pending output. It keeps writing for as long as other goroutines
// add output, so only goroutines with no other work should call it.
func (s *Stream) Flush() { s.conn.flush(true) }

// FlushBriefly is like Flush, but makes at most briefWrites writes. Another goroutine writes any
// remaining output.
func (s *Stream) FlushBriefly() { s.conn.write(false, briefWrites) }

// briefWrites is enough writes to empty the buffer unless other goroutines keep adding output.
const briefWrites = 3

// FlushNow writes as much pending output as the socket accepts without blocking, and leaves the
// rest to another goroutine. It reports whether it attempted a write.
func (s *Stream) FlushNow() (wrote bool) { return s.conn.flushNow() }

// FlushSoon schedules a Flush in another goroutine.
func (s *Stream) FlushSoon() {
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	c.flushSoon()
}

// Linger records that the handler is still running although the stream has ended. The handler
// counts as an open request on the connection until Release is called.
func (s *Stream) Linger() { s.conn.addAbandoned(1) }

// Release undoes Linger.
func (s *Stream) Release() { s.conn.addAbandoned(-1) }

func (c *Conn) addAbandoned(n int32) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.abandoned.Add(n)
	c.out.drained.Broadcast()
}

// Source generates a long message incrementally, directly into the write buffer. The message is
// never in memory as a whole, and each part is still in the CPU cache when the kernel copies it.
// The methods may be called with a connection's lock held.
type Source interface {
	// AppendNext appends the next n bytes to b. The caller never asks for more bytes than remain.
	AppendNext(b []byte, n int) []byte
	// Close is called last, whether or not all bytes were consumed.
	Close()
}

// BufferOf returns a buffer for the size bytes that s generates. Use it in one Response only. It
// behaves like any other buffer, but accessing its bytes directly generates all of them at once.
func BufferOf(s Source, size int) mem.Buffer {
	b := &sourceBuffer{source: s, size: size}
	b.refs.Store(1)
	return b
}

// sourceBuffer is the mem.Buffer that BufferOf returns.
type sourceBuffer struct {
	mem.Buffer // the complete data; nil until it is needed
	source     Source
	size       int
	refs       atomic.Int32
}

func (b *sourceBuffer) whole() mem.Buffer {
	if b.Buffer == nil {
		b.Buffer = mem.SliceBuffer(b.source.AppendNext(make([]byte, 0, b.size), b.size))
	}
	return b.Buffer
}

func (b *sourceBuffer) Len() int                        { return b.size }
func (b *sourceBuffer) ReadOnlyData() []byte            { return b.whole().ReadOnlyData() }
func (b *sourceBuffer) Slice(start, end int) mem.Buffer { return b.whole().Slice(start, end) }
func (b *sourceBuffer) Ref()                            { b.refs.Add(1) }

func (b *sourceBuffer) Free() {
	if b.refs.Add(-1) == 0 {
		b.source.Close()
	}
}

// appendPart appends n bytes of a buffer, starting at offset. The parts of a buffer must be
// appended in order.
func appendPart(to []byte, from mem.Buffer, offset, n int) []byte {
	if b, ok := from.(*sourceBuffer); ok && b.Buffer == nil {
		return b.source.AppendNext(to, n)
	}
	return append(to, from.ReadOnlyData()[offset:offset+n]...)
}
