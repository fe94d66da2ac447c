package rpc

import (
	"errors"
	"sync/atomic"
	"time"
)

// ErrStalled says that a client has not read for too long.
var ErrStalled = errors.New("the client does not read")

// StallDetector detects a client that does not read. It reads no
// clock: that would be a good part of what a message
// costs. The zero value is ready.
type StallDetector struct {
	steps atomic.Uint64 // odd while a message is on its way to the client

	// Owned by the goroutine that checks.
	seen   uint64
	checks int // that saw the same message
}

// Begin records that a message is being handed over.
func (d *StallDetector) Begin() { d.steps.Add(1) }

// End records that the message of the last Begin was handed over.
func (d *StallDetector) End() { d.steps.Add(1) }

// checksPerLimit is how often within the time that it has a client is looked at.
const checksPerLimit = 4

// Ticker ticks as often as Stalled has to be called to find clients that take longer
// than limit, > 0, for a message. Stop it.
func (d *StallDetector) Ticker(limit time.Duration) *time.Ticker {
	return time.NewTicker(max(limit/checksPerLimit, 1))
}

// Stalled reports whether one message has been on its way for the whole limit, and
// for a quarter more at most.
func (d *StallDetector) Stalled() bool {
	now := d.steps.Load()
	if now%2 == 0 || now != d.seen {
		d.seen, d.checks = now, 0
		return false
	}
	d.checks++
	return d.checks >= checksPerLimit
}

// Wait returns what comes from ended, or ErrStalled once the client has not read for
// the limit; 0 or less: there is none.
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

// ServeUnlessStalled serves a stream that keeps something from others for as long as its
// answers are sent. If the client does not read for the limit, it returns ErrStalled, and
// serve ends with the call.
func ServeUnlessStalled(s Stream, limit time.Duration, serve func(Stream) error) error {
	if limit <= 0 {
		return serve(s)
	}
	w := &monitoredStream{carrier: s.carrier}
	ended := make(chan error, 1)
	go func() { ended <- serve(Stream{w}) }() // sending fails once the call is over
	return w.stall.Wait(ended, limit)
}

// monitoredStream is a stream with a StallDetector.
type monitoredStream struct {
	carrier
	stall StallDetector
}

func (w *monitoredStream) SendMsg(m any) error {
	w.stall.Begin()
	defer w.stall.End()
	return w.carrier.SendMsg(m)
}
