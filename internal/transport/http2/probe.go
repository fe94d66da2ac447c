package http2

import "time"

// Probe pings the client of a connection, and closes the connection if nothing arrives from it within
// the timeout. The returned function reports whether something has arrived and the connection is still
// open. Any goroutine may call a Probe or the function that it returns, and neither blocks.
type Probe func(timeout time.Duration) (responded func() bool)

// probe implements Probe.
func (c *Conn) probe(timeout time.Duration) (responded func() bool) {
	before := c.keepAlive.lastRead.Load()
	responded = func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		// On a paused connection, the acknowledgment may have arrived unread.
		return !c.writeFailed && (c.paused || c.keepAlive.lastRead.Load() != before)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.prefaceDone || c.writeFailed { // the handshake has its own timeout
		return responded
	}
	c.out.buf = appendPing(c.out.buf, 0, [8]byte{})
	c.flushSoon()
	time.AfterFunc(timeout, func() {
		if !responded() {
			c.close()
		}
	})
	return responded
}
