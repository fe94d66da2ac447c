package http2

import (
	"bytes"
	"runtime"
	"sync"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// requestBuffer holds the output that has not yet been written to the server. It is guarded by
// Client.mu.
type requestBuffer struct {
	buf     []byte          // frames for the next write
	window  int64           // the connection's send window, in bytes
	waiting []*ClientStream // streams with queued data and an open window, in round-robin order
	replies int             // PING and SETTINGS acknowledgments in buf

	encoder *hpack.Encoder
	block   *bytes.Buffer // the encoder's output

	lastID, writtenID uint32 // the last stream ID added to buf, and the last one passed to Write

	filled sync.Cond // wakes the write goroutine
	taken  sync.Cond // signaled when a queue shrinks or a stream ends
}

func (b *requestBuffer) wake() { b.filled.Signal() }

// appendHeaders appends a HEADERS frame, followed by CONTINUATION frames if the block exceeds one
// frame.
func (b *requestBuffer) appendHeaders(stream uint32, fields []hpack.HeaderField) {
	for _, f := range fields {
		b.encoder.WriteField(f) //nolint:errcheck // a bytes.Buffer does not fail
	}
	for kind := http2.FrameHeaders; b.block.Len() > 0; kind = http2.FrameContinuation {
		part := b.block.Next(maxFrame)
		flags := http2.Flags(0)
		if b.block.Len() == 0 {
			flags = http2.FlagHeadersEndHeaders
		}
		b.buf = append(appendFrameHeader(b.buf, len(part), kind, flags, stream), part...)
	}
	b.block.Reset()
	if b.block.Cap() > batchBytes {
		*b.block = bytes.Buffer{}
	}
	b.lastID = stream
}

// beginData appends the header of a DATA frame with n bytes of payload. s.unsent must not include
// those bytes.
func (b *requestBuffer) beginData(s *ClientStream, n int) {
	var flags http2.Flags
	if s.last && s.unsent == 0 {
		flags = http2.FlagDataEndStream
	}
	b.buf = appendFrameHeader(b.buf, n, http2.FrameData, flags, s.id)
	s.sendWindow -= int64(n)
	b.window -= int64(n)
}

// list adds a stream to the round-robin queue if it has queued data and an open window.
func (b *requestBuffer) list(s *ClientStream) {
	if !s.listed && s.unsent > 0 && s.sendWindow > 0 {
		s.listed = true
		b.waiting = append(b.waiting, s)
	}
}

// appendWaiting moves queued data to the output buffer, round-robin, one frame per stream.
func (b *requestBuffer) appendWaiting() {
	for len(b.waiting) > 0 && b.window > 0 && len(b.buf) < batchBytes {
		s := b.waiting[0]
		b.waiting[0] = nil
		b.waiting = b.waiting[1:]
		s.listed = false
		if s.closed || s.sendWindow <= 0 { // a SETTINGS frame may have shrunk the window
			continue
		}
		n := int(min(int64(s.unsent), maxFrame, s.sendWindow, b.window))
		s.unsent -= n
		b.beginData(s, n)
		for n > 0 {
			took := min(n, len(s.queue[0]))
			b.buf = append(b.buf, s.queue[0][:took]...)
			n -= took
			s.queue[0] = s.queue[0][took:]
			if len(s.queue[0]) == 0 {
				s.queue[0] = nil
				s.queue = s.queue[1:]
			}
		}
		b.list(s)
		b.taken.Broadcast()
	}
}

// write is the write goroutine. It writes pending output until the connection fails.
func (c *Client) write() {
	c.mu.Lock()
	defer c.mu.Unlock()
	var spare []byte
	for o := &c.out; c.err == nil; {
		o.appendWaiting()
		if len(o.buf) == 0 {
			o.filled.Wait()
			continue
		}
		if len(o.buf) < minWriteBytes { // yield, so that the requests of other runnable goroutines share this write
			c.mu.Unlock()
			runtime.Gosched()
			c.mu.Lock()
		}
		b := o.buf
		o.buf = spare[:0]
		o.writtenID = o.lastID
		o.replies = 0
		c.notifyCapacityLocked()
		c.mu.Unlock()
		_, err := c.net.Write(b)
		c.mu.Lock()
		spare = b
		if cap(b) > maxBufferedOut {
			spare = nil
		}
		if err != nil && c.err == nil { // responses and a GOAWAY may still be readable
			c.net.SetReadDeadline(time.Now().Add(goAwayReadTime)) //nolint:errcheck // the read fails too
			c.drainLocked()
			return
		}
	}
}
