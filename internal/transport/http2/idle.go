package http2

import (
	"time"

	"golang.org/x/net/http2"
)

// Session lets the owner of a port find and close idle connections when the port reaches its
// connection limit. Its methods are safe for concurrent use and do not block.
type Session = interface {
	IdleSince() (time.Time, bool)
	GoAway(reason string)
}

// IdleSince returns the arrival time of the last request, or the zero time if there was none, and
// reports whether no request is open. The time at which a request finishes is not recorded, because
// reading the clock would slow down every request.
func (c *Conn) IdleSince() (time.Time, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.lastRequest, len(c.streams) == 0
}

// GoAway stops accepting requests and closes the connection once the accepted requests have
// finished. The GOAWAY frame tells the client which requests were not accepted, so that it can
// retry them on another connection.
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
