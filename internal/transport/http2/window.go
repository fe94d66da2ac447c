package http2

import "golang.org/x/net/http2"

// narrowWindow is the initial window of new streams while any stream on the connection is held.
// With the full Options.StreamWindow, every additional waiting request could buffer that many
// bytes.
//
// The server lowers the window with a SETTINGS frame, which also lowers the windows of open
// streams. When a stream that is not held first consumes data, the server sends a WINDOW_UPDATE
// that restores its full window. The server keeps enforcing the original window, so data that was
// already in flight is not a flow-control error.
const narrowWindow = 4 << 10

// Hold stops replenishing the stream's receive window until Resume is called.
func (s *Stream) Hold() {
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	if s.closed || s.held {
		return
	}
	s.held = true
	c.held++
	if c.held > 1 {
		return
	}
	c.announceWindow(narrowWindow)
	for _, other := range c.streams {
		if other.consumed > 0 {
			c.consume(other, 0)
		}
	}
	c.flushSoon()
}

// Resume undoes Hold.
func (s *Stream) Resume() {
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	if s.held {
		c.unhold(s)
		c.consume(s, 0)
		c.flushSoon()
	}
}

// unhold marks a held stream as no longer held. The caller must hold c.mu.
func (c *Conn) unhold(s *Stream) {
	s.held = false
	c.held--
	if c.held == 0 {
		c.announceWindow(c.server.o.StreamWindow)
	}
	c.out.drained.Broadcast() // wake the goroutine that waits in the throttle method
}

// announceWindow sends a SETTINGS frame that changes the initial stream window. The caller must
// hold c.mu.
func (c *Conn) announceWindow(size uint32) {
	c.out.buf = appendSettings(c.out.buf, []http2.Setting{{ID: http2.SettingInitialWindowSize, Val: size}})
}

// Consume marks n bytes of the request as read, so that the client may send more.
func (s *Stream) Consume(n int) {
	if n == 0 {
		return
	}
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.consume(s, n) {
		c.flushSoon()
	}
}

// consume marks n bytes of a stream as read, and reports whether it appended a WINDOW_UPDATE frame.
// The caller must hold c.mu.
func (c *Conn) consume(s *Stream, n int) bool {
	window := int64(c.server.o.StreamWindow)
	s.consumed += int64(n)
	switch {
	case s.remoteClosed || s.closed || s.held:
		return false
	case c.held > 0 && !s.widened:
		s.widened = true
		s.consumed += window - narrowWindow
	case s.consumed < window/4:
		return false
	}
	c.out.buf = appendWindowUpdate(c.out.buf, s.id, uint32(s.consumed))
	s.recvWindow += s.consumed
	s.consumed = 0
	return true
}
