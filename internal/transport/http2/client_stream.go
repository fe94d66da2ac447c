package http2

import (
	"bytes"
	"math"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// Receiver receives the response to a request. The read goroutine calls Header and Data. They must
// not block or retain their arguments, whose memory is reused. If either returns an error, the
// stream is canceled with that error.
type Receiver interface {
	Header(fields []hpack.HeaderField, last bool) error
	// Data receives part of the body. The bytes count against the stream's window until the
	// receiver calls Consume.
	Data(part []byte) error
	// End is called exactly once. After a complete response, the read goroutine calls it with nil.
	// Otherwise any goroutine may call it, with an *Abort or the error passed to Cancel, and
	// possibly while Header or Data is running.
	End(err error)
}

// ClientStream is one request and its response. Pass a zero value to Open. After Open succeeds, any
// goroutine may call its methods.
type ClientStream struct {
	client *Client
	to     Receiver
	id     uint32

	// Guarded by client.mu.
	sendWindow int64
	recvWindow int64    // bytes that the server may still send
	consumed   int64    // bytes received for which no WINDOW_UPDATE has been sent yet
	queue      [][]byte // data waiting for window or buffer space; no element is empty
	unsent     int      // bytes in queue
	listed     bool     // the stream is in requestBuffer.waiting
	last       bool     // the queue holds the end of the request
	responded  bool     // a response header has arrived
	closed     bool     // the stream was removed from client.streams
}

// Open starts a request. It sends the header fields, and then sends head and data as the start of
// the body, as Send does. It does not block. If it returns an error (ErrFull, ErrDraining or
// ErrTooLarge), nothing was sent and s can be opened on another connection.
func (c *Client) Open(s *ClientStream, to Receiver, fields []hpack.HeaderField, head, data []byte, last bool) error {
	var size int64
	for _, f := range fields {
		size += int64(f.Size())
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.rejecting:
		return ErrDraining
	case size > c.limits.headerList:
		return ErrTooLarge
	case int64(len(c.streams)) >= c.limits.streams, len(c.out.buf) > maxBufferedOut:
		c.capacityWanted = true
		return ErrFull
	}
	*s = ClientStream{
		client:     c,
		to:         to,
		id:         c.nextID,
		sendWindow: c.limits.streamWindow,
		recvWindow: int64(c.o.StreamWindow),
	}
	c.streams[s.id] = s
	c.out.appendHeaders(s.id, fields)
	c.out.appendPart(s, head, data, last)
	c.nextID += 2
	if c.nextID > math.MaxInt32 {
		c.startRejectingLocked()
	}
	return nil
}

// Send sends head followed by data as part of the request body. It copies head but retains data,
// which the caller must not modify afterward. It blocks while maxQueuedData or more bytes are
// queued on the stream. Only one goroutine at a time may call it.
func (s *ClientStream) Send(head, data []byte, last bool) error {
	c := s.client
	c.mu.Lock()
	defer c.mu.Unlock()
	for !s.closed && s.unsent >= maxQueuedData && len(head)+len(data) > 0 {
		c.out.taken.Wait()
	}
	if s.closed || s.last {
		return ErrEnded
	}
	c.out.appendPart(s, head, data, last)
	return nil
}

// Consume lets the server send n more bytes.
func (s *ClientStream) Consume(n int) {
	c := s.client
	c.mu.Lock()
	defer c.mu.Unlock()
	s.consumeLocked(n)
}

func (s *ClientStream) consumeLocked(n int) {
	c := s.client
	s.consumed += int64(n)
	if s.consumed >= int64(c.o.StreamWindow/4) && !s.closed {
		c.out.buf = appendWindowUpdate(c.out.buf, s.id, uint32(s.consumed))
		s.recvWindow += s.consumed
		s.consumed = 0
		c.out.wake()
	}
}

// Cancel resets the stream and ends it with the given error. It does nothing if the stream has
// ended or was never opened.
func (s *ClientStream) Cancel(why error) {
	if s.client != nil {
		s.end(http2.ErrCodeCancel, why)
	}
}

// end ends the stream. It sends RST_STREAM unless both the request and the response are complete.
func (s *ClientStream) end(code http2.ErrCode, why error) {
	c := s.client
	c.mu.Lock()
	removed := c.removeLocked(s)
	if removed && (why != nil || !s.last || s.unsent > 0) {
		c.out.buf = appendReset(c.out.buf, s.id, code)
		c.out.wake()
	}
	c.mu.Unlock()
	if removed {
		s.to.End(why)
	}
}

// abort ends a stream that has already been removed. If the server has started to respond, the
// request is never reported as unprocessed, whatever the server claims.
func (s *ClientStream) abort(why Abort) {
	why.Unprocessed = why.Unprocessed && !s.responded
	s.to.End(&why)
}

// appendPart appends part of a request body to the output buffer. If a window or the buffer is
// full, it adds the data to the stream's queue instead.
func (b *requestBuffer) appendPart(s *ClientStream, head, data []byte, last bool) {
	s.last = last
	n := len(head) + len(data)
	switch {
	case n == 0 && !last:
	case s.unsent == 0 && (n == 0 || int64(n) <= min(maxFrame, s.sendWindow, b.window) && len(b.buf) < batchBytes):
		b.beginData(s, n)
		b.buf = append(append(b.buf, head...), data...)
	default:
		if len(head) > 0 {
			s.queue = append(s.queue, bytes.Clone(head))
		}
		if len(data) > 0 {
			s.queue = append(s.queue, data)
		}
		s.unsent += n
		b.list(s)
	}
	b.wake()
}
