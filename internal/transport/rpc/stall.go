package rpc

import (
	"errors"
	"sync/atomic"
	"time"
)

// ErrStalled means that a client has not read from its stream for too long.
var ErrStalled = errors.New("the client is not reading")

// StallDetector detects a client that has stopped reading. It uses a counter instead of timestamps,
// because reading the clock would be a significant part of the cost of a message. The zero value is
// ready to use.
type StallDetector struct {
	steps atomic.Uint64 // odd while a send is in progress

	// Owned by the goroutine that calls Stalled.
	seen   uint64
	checks int // consecutive checks that saw the same send in progress
}

// Begin records the start of a send.
func (d *StallDetector) Begin() { d.steps.Add(1) }

// End records the end of the send that Begin started.
func (d *StallDetector) End() { d.steps.Add(1) }

// checksPerLimit is the number of checks within one time limit.
const checksPerLimit = 4

// Ticker returns a ticker for calling Stalled at the rate needed to detect sends that take longer
// than limit. limit must be positive. The caller must stop the ticker.
func (d *StallDetector) Ticker(limit time.Duration) *time.Ticker {
	return time.NewTicker(max(limit/checksPerLimit, 1))
}

// Stalled reports whether a single send has been in progress for the whole limit. Detection can
// take up to 25% longer than the limit.
func (d *StallDetector) Stalled() bool {
	now := d.steps.Load()
	if now%2 == 0 || now != d.seen {
		d.seen = now
		d.checks = 0
		return false
	}
	d.checks++
	return d.checks >= checksPerLimit
}

// Wait returns the error received from the channel, or ErrStalled if the client stops reading for
// longer than limit. A limit of 0 or less disables stall detection.
func (d *StallDetector) Wait(ended <-chan error, limit time.Duration) error {
	if limit <= 0 {
		return <-ended
	}
	ticker := d.Ticker(limit)
	defer ticker.Stop()
	for {
		select {
		case err := <-ended:
			return err
		case <-ticker.C:
			if d.Stalled() {
				return ErrStalled
			}
		}
	}
}

// ServeUnlessStalled runs serve for a stream that holds a shared resource while it sends responses.
// If the client stops reading for longer than limit, it returns ErrStalled without waiting. The
// serve function keeps running until the call has ended.
func ServeUnlessStalled(s Stream, limit time.Duration, serve func(Stream) error) error {
	if limit <= 0 {
		return serve(s)
	}
	monitored := &monitoredStream{carrier: s.carrier}
	ended := make(chan error, 1)
	go func() { ended <- serve(Stream{monitored}) }() // its sends fail once the call has ended
	return monitored.stall.Wait(ended, limit)
}

// monitoredStream is a stream with a StallDetector.
type monitoredStream struct {
	carrier
	stall StallDetector
}

func (s *monitoredStream) SendMsg(m any) error {
	s.stall.Begin()
	defer s.stall.End()
	return s.carrier.SendMsg(m)
}
