package http2

import "errors"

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
