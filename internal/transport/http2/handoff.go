package http2

// Only one goroutine at a time reads a connection. The parity of readHandoff.seq shows what that
// goroutine is doing:
//
//	               begin: n → n+1                 end: n+1 → n+2
//	 reading (even) ────────────▶ may block (odd) ──────────────▶ reading, in the same goroutine
//	                                    │
//	                                    │ check sees the same odd value twice: n+1 → n+2
//	                                    ▼
//	                    reading, in a new goroutine; end fails in the old one
//
//  1. The goroutine that made seq even owns the fields of reader. Between begin and end it must not
//     access them. It may only run an exchange or write.
//  2. end and check race with a compare-and-swap, so exactly one goroutine continues reading. If
//     the old goroutine loses, it finishes its response or write and exits.
//  3. The timer keeps running while seq advances. It stops when check sees the same even value
//     twice, and begin restarts it. An idle connection therefore has no running timer, and a busy
//     connection does not reset the timer for every request.

import (
	"sync/atomic"
	"time"
)

// readHandoff starts a new read goroutine when the current one is blocked by a slow handler or by a
// client that is not reading.
type readHandoff struct {
	seq      atomic.Uint64
	timerSet atomic.Bool // the timer is running
	timer    *time.Timer
	seenSeq  uint64 // the value of seq when the timer last fired
}

// handoffAfter is the minimum time that the read goroutine stays blocked before another takes over.
// The maximum is twice as long.
const handoffAfter = 20 * time.Millisecond

func (h *readHandoff) init(r *reader) {
	h.timer = time.AfterFunc(time.Hour, func() { h.check(r) })
	h.timer.Stop()
}

// begin must be called before any operation that may block. It returns the value to pass to end.
func (h *readHandoff) begin() uint64 {
	n := h.seq.Add(1)
	if !h.timerSet.Load() && h.timerSet.CompareAndSwap(false, true) {
		h.timer.Reset(handoffAfter)
	}
	return n
}

// end reports whether the caller is still the read goroutine. If it returns false, another
// goroutine has taken over.
func (h *readHandoff) end(began uint64) bool { return h.seq.CompareAndSwap(began, began+1) }

// check starts a new read goroutine if the current one has been blocked in the same operation since
// the previous check.
func (h *readHandoff) check(r *reader) {
	now := h.seq.Load()
	switch {
	case now != h.seenSeq:
		h.seenSeq = now
	case now%2 == 0: // the goroutine is waiting for input, so the timer can stop
		h.timerSet.Store(false)
		if h.seq.Load() == now || !h.timerSet.CompareAndSwap(false, true) {
			return
		}
	case h.end(now):
		r.server.running.Go(r.read)
	}
	h.timer.Reset(handoffAfter)
}

func (h *readHandoff) stop() { h.timer.Stop() }
