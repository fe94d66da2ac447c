package http2

import (
	"math"
	"runtime"

	"golang.org/x/net/http2"
)

// appendWaiting moves queued data to the output buffer, round-robin, one frame per stream. The
// caller must hold c.mu.
func (c *Conn) appendWaiting() {
	for len(c.out.buf) < batchBytes {
		s := c.out.dequeue()
		if s == nil {
			return
		}
		c.out.appendQueuedData(s)
		c.countBacklog(true)
		c.sentSincePing = true
		if s.unsent < maxQueuedData && s.spaceFreed != nil {
			s.spaceFreed.Broadcast()
		}
		if s.unsent > 0 {
			c.out.enqueue(s)
		} else if s.trailerKnown {
			c.finish(s)
		}
	}
}

// finish appends the frames that end a response, and closes the stream. The caller must hold c.mu.
func (c *Conn) finish(s *Stream) {
	if s.trailer != nil {
		c.out.appendHeaders(s.id, s.trailer, true)
	} else if s.dataEnd {
		c.out.buf = appendFrameHeader(c.out.buf, 0, http2.FrameData, http2.FlagDataEndStream, s.id)
	}
	if s.endsRequest && !s.remoteClosed {
		c.out.buf = appendReset(c.out.buf, s.id, http2.ErrCodeNo)
	}
	c.closeStream(s)
}

// minWriteBytes is the threshold for a small write. Before a small write, the writer yields the CPU
// so that other goroutines can add their output.
const minWriteBytes = 4 << 10

// flush writes pending output until none is left. If another goroutine is already writing, flush
// returns immediately. If gather is true, flush yields before a small write, so that the responses
// of other runnable goroutines share it.
func (c *Conn) flush(gather bool) { c.write(gather, math.MaxInt) }

// write is like flush, but makes at most limit writes. Another goroutine writes any remaining
// output.
func (c *Conn) write(gather bool, limit int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.out.scheduled = false
	if c.out.writing {
		return
	}
	c.out.writing = true
	for ; c.gatherOutput() && limit > 0; limit-- {
		if gather && len(c.out.buf) < minWriteBytes {
			c.mu.Unlock()
			runtime.Gosched()
			c.mu.Lock()
			c.appendWaiting()
		}
		b := c.out.takeBuffer()
		c.windowPings.sent += len(b)
		c.backlog.writing = len(b)
		c.mu.Unlock()
		_, err := c.net.Write(b)
		c.mu.Lock()
		c.backlog.writing = 0
		c.countBacklog(c.out.unsent == 0) // if data is still queued, the write may have contained only control frames
		c.out.recycleBuffer(b)
		c.out.drained.Broadcast()
		if err != nil {
			c.writeFailed = true
			c.mu.Unlock()
			c.net.Close() // with TLS, Close can block on a client that is not reading
			c.mu.Lock()
		}
	}
	c.endWriting()
}

// flushNow writes as much as the socket accepts without blocking. Another goroutine writes the
// rest, or everything if the connection does not support non-blocking writes. That goroutine also
// detects a failed connection.
func (c *Conn) flushNow() (wrote bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.tryWrite == nil {
		c.flushSoon()
		return false
	}
	if c.out.writing {
		return false
	}
	c.out.writing = true
	if wrote = c.gatherOutput(); wrote {
		b := c.out.takeBuffer()
		c.mu.Unlock()
		n := c.tryWrite(b)
		c.mu.Lock()
		c.windowPings.sent += n
		c.out.putBack(b, n)
		c.countBacklog(n > 0 && c.out.unsent == 0)
		c.out.drained.Broadcast()
		c.gatherOutput() // the queues may hold more than one write's worth
	}
	c.endWriting()
	return wrote
}

// gatherOutput moves everything that may be sent into the output buffer, and reports whether there
// is anything to write. The caller must hold c.mu.
func (c *Conn) gatherOutput() bool {
	c.appendWaiting()
	c.ackWindowPing()
	return len(c.out.buf) > 0 && !c.writeFailed
}

// endWriting gives up the writer role. The caller must hold c.mu.
func (c *Conn) endWriting() {
	c.out.writing = false
	if c.writeFailed {
		c.out.buf = nil
	} else if len(c.out.buf) > 0 {
		c.flushSoon()
	} else if c.draining && len(c.streams) == 0 {
		c.closeSoon()
	}
}

// flushSoon starts a goroutine that flushes the connection. That goroutine runs when the caller
// blocks or another CPU is free, and writes all output that is pending by then. The caller must
// hold c.mu.
func (c *Conn) flushSoon() {
	if !c.out.writing && !c.out.scheduled && !c.writeFailed {
		c.out.scheduled = true
		c.server.running.Add(1)
		go c.flushAndEnd()
	}
}

func (c *Conn) flushAndEnd() {
	defer c.server.running.Done()
	c.flush(true)
}

// throttle blocks the read goroutine while too much output is unwritten, or while Options.Pause
// returns true. It waits for writes in progress but never for send windows, because only input can
// open a window.
func (c *Conn) throttle() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for !c.writeFailed {
		unread := (len(c.out.buf) > maxBufferedOut || c.out.unsent > maxQueuedOut) && c.out.writing
		c.paused = c.held > 0 && c.server.o.Pause(c.value)
		if !unread && !c.paused {
			return
		}
		c.out.drained.Wait()
	}
}
