package http2

import (
	"errors"
	"io"
	"maps"
	"net"
	"slices"
	"time"

	"golang.org/x/net/http2"
)

// reader adds the input state to a Conn. Only the read goroutine may access the fields declared
// here.
type reader struct {
	Conn

	in          frameReader
	headers     *headerReader
	lastStream  uint32 // the highest stream ID that the client has opened
	ready       readyExchanges
	failure     error       // an error from the last frame or read that has not been handled yet
	emptyFrames tokenBucket // limits frames that cause work but carry nothing for a request
	lateFrames  int         // how many more frames may arrive for finished requests without counting as empty
	resets      tokenBucket // limits requests that are reset before their response
	handoff     readHandoff
	pings       pingPolicy
}

func newReader(s *Server, conn net.Conn) *reader {
	now := time.Now()
	c := &reader{
		in:          frameReader{conn: conn, maxRead: s.o.ReadBuffer},
		headers:     newHeaderReader(int(s.o.MaxHeaderBytes), s.headers, s.o.Prepare),
		emptyFrames: tokenBucket{burst: emptyFramesBurst, perSecond: emptyFramesPerSecond, usedAt: now},
		resets:      tokenBucket{burst: resetsBurst, perSecond: resetsPerSecond, usedAt: now},
	}
	c.pings.exempt = s.o.MayPing != nil && s.o.MayPing(conn)
	c.init(s, conn)
	c.handoff.init(c)
	return c
}

// serve exchanges prefaces with the client and serves its requests.
func (c *reader) serve() {
	if s := c.server.o.Opened; s != nil {
		c.value = s(c.net, c.probe)
	}
	if track := c.server.o.Track; track != nil {
		track(c.net, &c.Conn)
	}
	c.mu.Lock()
	c.backlog.Backlog = c.server.o.Backlog(c.value, c.close)
	if c.goAway == nil { // otherwise drain has already set a shorter deadline
		c.net.SetDeadline(time.Now().Add(c.server.o.Handshake)) //nolint:errcheck // the next I/O call fails too
	}
	c.mu.Unlock()
	if err := c.exchangePrefaces(); err != nil {
		c.end(err)
		return
	}
	c.mu.Lock()
	c.prefaceDone = true
	c.net.SetDeadline(time.Time{}) //nolint:errcheck // the next I/O call fails too
	c.mu.Unlock()
	c.keepAlive.start(&c.Conn)
	c.read()
}

var errPreface = errors.New("http2: the client did not send an HTTP/2 connection preface")

// exchangePrefaces sends the server's preface, and reads the client's preface and settings.
func (c *reader) exchangePrefaces() error {
	c.flush(false)
	for len(c.in.buf[c.in.start:c.in.end]) < len(http2.ClientPreface) {
		if err := c.in.fill(); err != nil {
			return err
		}
	}
	if string(c.in.buf[:len(http2.ClientPreface)]) != http2.ClientPreface {
		return errPreface
	}
	c.in.start += len(http2.ClientPreface)
	for {
		f, ok, err := c.in.next()
		switch {
		case err != nil:
			return err
		case ok && f.kind != http2.FrameSettings:
			return http2.ConnectionError(http2.ErrCodeProtocol)
		case ok:
			return c.handle(&f)
		}
		if err := c.in.fill(); err != nil {
			return err
		}
	}
}

// read is the read loop. It returns when the connection closes, or when this goroutine blocked and
// another one took over (see readHandoff).
func (c *reader) read() {
	for {
		if !c.ready.empty() && c.mustRunReady() && !c.runReady() {
			return
		}
		if err := c.failure; err != nil {
			c.failure = nil
			if err = c.handleStreamError(err); err != nil {
				c.end(err)
				return
			}
		}
		f, ok, err := c.in.next()
		if err == nil && ok {
			err = c.frame(&f)
		} else if err == nil {
			seq := c.handoff.begin()
			c.flush(false)
			if !c.handoff.end(seq) {
				return
			}
			c.throttle()
			err = c.in.fill()
			c.keepAlive.heard(c.in.filledAt)
		}
		c.failure = err
	}
}

// handleStreamError resets the affected stream if err is a stream error. It returns a non-nil error
// if the whole connection must be closed.
func (c *reader) handleStreamError(err error) error {
	e, ok := errors.AsType[http2.StreamError](err)
	if !ok {
		return err
	}
	if e.Code != http2.ErrCodeRefusedStream {
		c.server.o.OnProtocolError(c.value, err)
	}
	c.mu.Lock()
	s := c.streams[e.StreamID]
	if s == nil {
		c.out.buf = appendReset(c.out.buf, e.StreamID, e.Code)
		c.closed.add(e.StreamID, false)
	} else {
		c.reset(s, e.Code)
	}
	c.mu.Unlock()
	if s == nil {
		return c.chargeEmptyFrame()
	}
	s.exchange.Cancel()
	return c.chargeReset()
}

// end closes the connection and all of its streams. If the client violated the protocol, end first
// sends GOAWAY.
func (c *reader) end(err error) {
	connErr, isConnErr := errors.AsType[http2.ConnectionError](err)
	if isConnErr || errors.Is(err, errPreface) {
		c.server.o.OnProtocolError(c.value, err)
	}
	c.mu.Lock()
	if isConnErr && !c.writeFailed {
		c.out.buf = appendGoAway(c.out.buf, c.accepted, http2.ErrCode(connErr), c.pings.text())
		c.mu.Unlock()
		c.net.SetDeadline(time.Now().Add(goAwayWriteTime)) //nolint:errcheck // the next I/O call fails too
		c.flush(false)
		c.mu.Lock()
		for c.out.writing { // another goroutine is writing the GOAWAY
			c.out.drained.Wait()
		}
		c.mu.Unlock()
		c.net.SetReadDeadline(time.Now().Add(goAwayReadTime)) //nolint:errcheck // the next I/O call fails too
		// Closing a socket with unread input makes the kernel send a reset, and the client would
		// lose the GOAWAY.
		io.Copy(io.Discard, io.LimitReader(c.net, maxDiscarded)) //nolint:errcheck // the connection ends either way
		c.mu.Lock()
	}
	c.writeFailed = true
	left := slices.Collect(maps.Values(c.streams))
	for _, s := range left {
		c.closeStream(s)
	}
	c.server.requestMemory.Add(-c.requestMemory.reported)
	c.out.readyStreams = nil
	c.out.buf = nil
	c.countBacklog(false)
	c.out.drained.Broadcast()
	if c.goAway != nil {
		c.goAway.Stop()
	}
	c.windowPings.stop()
	c.mu.Unlock()
	c.net.Close()
	c.keepAlive.stop()
	c.handoff.stop()
	for _, s := range left {
		s.exchange.Cancel()
	}
	if f := c.server.o.Closed; f != nil {
		f(c.value)
	}
	c.server.removeConn(&c.Conn)
	c.server.running.Done()
}
