package http2

import (
	"time"

	"golang.org/x/net/http2"
)

// These constants limit the work that a client can cause without making requests. They are far
// above what legitimate clients need, and far below the rate that would slow down a member.
const (
	// emptyFramesBurst and emptyFramesPerSecond limit "empty" frames, which carry nothing for a
	// request: SETTINGS, PRIORITY, empty DATA and unknown frame types.
	emptyFramesBurst     = 10_000
	emptyFramesPerSecond = 1000
	// Changing the windows of streamsPerEmptyFrame streams counts as one empty frame.
	streamsPerEmptyFrame = 100
	// In a header with more than manyFields fields, every fieldsPerEmptyFrame fields count as one
	// empty frame. Fields are charged because each can take as little as one byte of input, so a
	// small header can cause much work.
	fieldsPerEmptyFrame = 100
	// lateFramesPerRequest is the number of frames that may arrive free of charge after a request
	// has finished. Some clients send the end of the body and a reset after every response.
	lateFramesPerRequest = 2
	// resetsBurst and resetsPerSecond limit the requests that are reset before their response.
	resetsBurst     = 10_000
	resetsPerSecond = 1000
	// maxEarlyBytes limits what a queued connection may send before it acknowledges the server's
	// settings. Flow control allows only 64 KiB of it to be data.
	maxEarlyBytes = 1 << 20
)

// tokenBucket is a rate limiter that allows bursts.
type tokenBucket struct {
	used      float64
	burst     float64
	perSecond float64
	usedAt    time.Time // when the bucket was last refilled
}

// spend takes n tokens and reports whether enough were available. Reading the clock is its most
// expensive step, so it does that only when the burst is used up.
func (b *tokenBucket) spend(n float64) bool {
	b.used += n
	if b.used <= b.burst {
		return true
	}
	now := time.Now()
	b.used = max(b.used-now.Sub(b.usedAt).Seconds()*b.perSecond, 0)
	b.usedAt = now
	return b.used <= b.burst
}

// chargeEmptyFrame charges the client for one frame that carries nothing for a request.
func (r *reader) chargeEmptyFrame() error { return r.charge(1) }

// charge charges the client for work equivalent to n empty frames.
func (r *reader) charge(n float64) error {
	if !r.emptyFrames.spend(n) {
		return http2.ConnectionError(http2.ErrCodeEnhanceYourCalm)
	}
	return nil
}

// chargeLateFrame charges the client for a frame on a stream that has ended.
func (r *reader) chargeLateFrame() error {
	if r.lateFrames > 0 {
		r.lateFrames--
		return nil
	}
	return r.chargeEmptyFrame()
}

// chargeReset charges the client for a request that it has reset before any response, or that was
// reset because of the client's protocol error.
func (r *reader) chargeReset() error {
	if !r.resets.spend(1) {
		return http2.ConnectionError(http2.ErrCodeEnhanceYourCalm)
	}
	return nil
}

// closedStreams remembers the most recently closed streams, because frames for them may still be in
// flight.
type closedStreams struct {
	ids  [32]uint32 // stream IDs (always odd), plus 1 if the client had also closed its side
	next int
}

func (c *closedStreams) add(stream uint32, received bool) {
	if received {
		stream++
	}
	c.ids[c.next] = stream
	c.next = (c.next + 1) % len(c.ids)
}

// find reports whether a stream was recently closed, and whether the client had closed its side.
func (c *closedStreams) find(stream uint32) (known, received bool) {
	for _, end := range c.ids {
		if end == stream+1 {
			return true, true
		}
		known = known || end == stream
	}
	return known, false
}

// memoryShare tracks the memory used by one connection's open requests, excluding their bodies. It
// is guarded by Conn.mu.
type memoryShare struct {
	bytes    int64
	reported int64 // the part that is counted in Server.requestMemory
}

const (
	// requestOverhead is the approximate memory use of an open request, excluding its header.
	requestOverhead = 2 << 10
	// headerMemoryFactor is the memory that a header uses per byte of its list size. The header is
	// stored in two forms.
	headerMemoryFactor = 3
	// reportStep is how much a connection's usage must change before it updates the server's
	// counter, which all connections share.
	reportStep = 64 << 10
)

// add adds n bytes, which may be negative. The caller must hold Conn.mu.
func (s *memoryShare) add(server *Server, n int64) {
	s.bytes += n
	if more := s.bytes - s.reported; more >= reportStep || more <= -reportStep {
		server.requestMemory.Add(more)
		s.reported = s.bytes
	}
}

// exceeded reports whether the open requests of all connections use more than Options.MaxOpenBytes
// and this connection uses more than half of an equal share. The caller must hold Conn.mu.
func (s *memoryShare) exceeded(server *Server) bool {
	limit := server.o.MaxOpenBytes
	if server.requestMemory.Load() <= limit {
		return false
	}
	server.mu.Lock()
	defer server.mu.Unlock()
	return s.bytes > limit/2/int64(len(server.conns))
}
