package http2

import (
	"sync/atomic"
	"time"

	"golang.org/x/net/http2"
)

// pingPolicy detects clients that ping too often. Only the read goroutine may use it.
type pingPolicy struct {
	last    time.Time
	strikes int
	exempt  bool // see Options.MayPing
}

const maxStrikes = 2

// text returns the debug data for a GOAWAY frame.
func (p *pingPolicy) text() string {
	if p.strikes > maxStrikes {
		return "too_many_pings"
	}
	return ""
}

// ping handles a PING frame and enforces the ping rate limit. After each response, the client may
// send one ping at any time. The same limit applies whether or not requests are open. By default,
// grpc-go's server allows fewer pings on an idle connection. This server does not, because some
// clients ping even when they are idle.
func (r *reader) ping(f *frame) error {
	switch {
	case f.stream != 0:
		return http2.ConnectionError(http2.ErrCodeProtocol)
	case len(f.payload) != 8:
		return http2.ConnectionError(http2.ErrCodeFrameSize)
	case f.flags.Has(http2.FlagPingAck):
		if string(f.payload) == drainPing {
			r.drainAcknowledged()
		}
		return nil
	}
	r.mu.Lock()
	if string(f.payload) == windowPing {
		r.delayWindowPingAck()
		r.ackWindowPing()
	} else {
		r.out.buf = appendPing(r.out.buf, http2.FlagPingAck, [8]byte(f.payload))
	}
	sent := r.sentSincePing
	r.sentSincePing = false
	r.mu.Unlock()
	now := time.Now()
	switch {
	case sent || r.pings.exempt:
		r.pings.strikes = 0
	case r.pings.last.Add(r.server.o.KeepAliveMin).After(now):
		r.pings.strikes++
	}
	r.pings.last = now
	if r.pings.strikes > maxStrikes {
		return http2.ConnectionError(http2.ErrCodeEnhanceYourCalm)
	}
	return nil
}

// drainAcknowledged continues a graceful shutdown after the client has read the first GOAWAY.
func (r *reader) drainAcknowledged() {
	r.mu.Lock()
	begun := r.goAway != nil && !r.draining
	r.mu.Unlock()
	if begun {
		r.rejectNewStreams()
	}
}

// keepAliveTimer pings a silent client and closes the connection if the client does not respond. It
// stores times as offsets from its start time, so changes of the wall clock have no effect.
type keepAliveTimer struct {
	began      time.Time
	lastRead   atomic.Int64 // when input last arrived
	timer      *time.Timer
	pingSentAt time.Duration // when the outstanding ping was sent; 0 if there is none
}

func (k *keepAliveTimer) start(c *Conn) {
	k.began = time.Now()
	k.timer = time.AfterFunc(time.Hour, func() { k.check(c) })
	k.timer.Reset(c.server.o.KeepAlive)
}

// recordRead records the time of the last input.
func (k *keepAliveTimer) recordRead(at time.Time) { k.lastRead.Store(int64(at.Sub(k.began))) }

func (k *keepAliveTimer) check(c *Conn) {
	o := &c.server.o
	lastRead := time.Duration(k.lastRead.Load())
	c.mu.Lock()
	if k.pingSentAt > lastRead && !c.paused { // on a paused connection, the acknowledgment may have arrived unread
		c.mu.Unlock()
		c.close()
		return
	}
	defer c.mu.Unlock()
	k.pingSentAt = 0
	if c.writeFailed { // reader.end stops the timer
		return
	}
	if c.paused {
		lastRead = time.Since(k.began)
	}
	if silent := time.Since(k.began) - lastRead; silent < o.KeepAlive {
		k.timer.Reset(o.KeepAlive - silent)
		return
	}
	k.pingSentAt = time.Since(k.began)
	c.out.buf = appendPing(c.out.buf, 0, [8]byte{})
	c.flushSoon()
	k.timer.Reset(o.KeepAliveTimeout)
}

func (k *keepAliveTimer) stop() {
	if k.timer != nil {
		k.timer.Stop()
	}
}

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

// windowPing is the payload of the PING that grpc-go uses to estimate the bandwidth-delay product
// and size its windows. After each acknowledgment, a grpc-go client sends another such PING as soon
// as it receives data.
const windowPing = "\x02\x04\x10\x10\x09\x0e\x07\x07"

const (
	// windowPingDelay is how long the acknowledgment of a windowPing is delayed on a quiet
	// connection.
	windowPingDelay = time.Second
	// quietBytes is the amount of output that ends the delay early. When the client receives this
	// much between a PING and its acknowledgment, it grows its windows once, from 64 KiB to 256
	// KiB. That eliminates most of its WINDOW_UPDATE frames.
	quietBytes = 128 << 10
)

// windowPings delays the acknowledgment of a connection's windowPings. On a quiet connection, an
// immediate acknowledgment gives the client no information and makes it ping again after the next
// small message. Every message would then cost a PING, an acknowledgment and a wakeup on both
// sides. It is guarded by Conn.mu.
type windowPings struct {
	waiting bool // a PING has not been acknowledged yet
	sent    int  // bytes written since the last acknowledgment
	timer   *time.Timer
}

// delayWindowPingAck records a windowPing, which ackWindowPing or the timer acknowledges later. The
// caller must hold c.mu.
func (c *Conn) delayWindowPingAck() {
	p := &c.windowPings
	if p.waiting { // every PING needs its own acknowledgment
		c.appendWindowPingAck()
	}
	p.waiting = true
	if p.timer == nil {
		p.timer = time.AfterFunc(windowPingDelay, c.endDelay)
	} else {
		p.timer.Reset(windowPingDelay)
	}
}

func (c *Conn) endDelay() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.windowPings.waiting && !c.writeFailed {
		c.appendWindowPingAck()
		c.flushSoon()
	}
}

// ackWindowPing acknowledges a pending windowPing if the client needs the result now. That is the
// case if the server is sending a lot of data, or has data waiting for a larger window. The caller
// must hold c.mu.
func (c *Conn) ackWindowPing() {
	if p := &c.windowPings; p.waiting && (c.out.unsent > 0 || p.sent+len(c.out.buf) > quietBytes) {
		c.appendWindowPingAck()
	}
}

func (c *Conn) appendWindowPingAck() {
	c.windowPings.waiting = false
	c.windowPings.sent = 0
	c.out.buf = appendPing(c.out.buf, http2.FlagPingAck, [8]byte([]byte(windowPing)))
}

func (p *windowPings) stop() {
	if p.timer != nil {
		p.timer.Stop()
	}
}
