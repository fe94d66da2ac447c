package http2

import (
	"time"

	"golang.org/x/net/http2"
)

// Session is what the owner of a port may do with a connection, to make room for another.
// Any goroutine may call its methods, and they do not block.
type Session = interface {
	IdleSince() (time.Time, bool)
	GoAway(reason string)
}

// IdleSince reports whether no request is open, and when the last one came: the zero time if
// none has. When it ended is not noted, as asking for the time would slow every request.
func (c *Conn) IdleSince() (time.Time, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.lastRequest, len(c.streams) == 0
}

// GoAway accepts no more requests, and closes the connection when those that have come are
// answered. The client learns which were not accepted, and may send them again on another.
func (c *Conn) GoAway(reason string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.draining || c.writeFailed {
		return
	}
	c.draining = true
	c.out.buf = appendGoAway(c.out.buf, c.accepted, http2.ErrCodeNo, reason)
	c.flushSoon()
}
