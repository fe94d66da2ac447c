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
