package http2

import (
	"time"

	"golang.org/x/net/http2"
)

// windowPing is the payload of the PING that grpc-go uses to estimate the bandwidth-delay product
// and size its windows. After each acknowledgment, a grpc-go client sends another such PING as soon
// as it receives data.
const windowPing = "\x02\x04\x10\x10\x09\x0e\x07\x07"

const (
	// windowPingDelay is how long the acknowledgment of a windowPing is delayed on a quiet
	// connection.
	windowPingDelay = 50 * time.Millisecond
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
