package watch

import (
	"context"
	"sync/atomic"
	"time"
)

// minAwaitedSinks is the number of sinks that a distribution must reach before the hub waits for
// them to finish sending (see awaitSending). With fewer sinks, distributing immediately is cheaper
// than waiting, and the messages that accumulate in a sink still share a write.
const minAwaitedSinks = 8

// sendingSinks counts the sinks that are still sending the events of the hub's last distribution.
type sendingSinks struct {
	// state holds the distribution's sequence number in the upper 32 bits, and the count of sinks
	// in the lower 32 bits.
	state atomic.Uint64
	done  chan struct{} // signaled when the count reaches zero
	total int           // sinks added for this distribution; owned by the hub's goroutine
}

// reset starts the count for the next distribution. Sinks of earlier distributions are ignored from
// then on. Only the hub's goroutine calls reset and add.
func (s *sendingSinks) reset() {
	s.total = 0
	s.state.Store((s.state.Load()>>32 + 1) << 32)
}

// add counts one more sink, and returns the distribution's sequence number, which the sink must
// later pass to s.remove.
func (s *sendingSinks) add() (distribution uint32) {
	s.total++
	return uint32(s.state.Add(1) >> 32)
}

// remove is called when a sink has nothing more to send.
func (s *sendingSinks) remove(distribution uint32) {
	for {
		old := s.state.Load()
		if uint32(old>>32) != distribution {
			return
		}
		if s.state.CompareAndSwap(old, old-1) {
			if uint32(old) == 1 {
				signal(s.done)
			}
			return
		}
	}
}

func (s *sendingSinks) count() uint32 { return uint32(s.state.Load()) }

// awaitSending waits until the events of the last distribution have been sent, so that the events
// published in the meantime are sent together. A client that stops reading delays the others only
// once, by MaxBatchDelay.
func (h *Hub) awaitSending(ctx context.Context) {
	if h.sending.total < minAwaitedSinks || h.sending.count() == 0 {
		return
	}
	timer := time.NewTimer(h.options.MaxBatchDelay)
	defer timer.Stop()
	for h.sending.count() > 0 {
		select {
		case <-h.sending.done:
		case <-timer.C:
			return
		case <-ctx.Done():
			return
		}
	}
}
