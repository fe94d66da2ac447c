package watch

import (
	"math"
	"sync/atomic"
)

// Options.TotalBytes limits the events that all sinks hold together. Above that total, small events
// are still queued, but a sink needs permission to hold large ones. This permission is called the
// overdraft. Each owner (a user or host) has one overdraft, which one of its sinks holds at a time.
//
// With enough sinks, the small events could still use unlimited memory, so there is also a ceiling
// of 1.5 times the total. Above the ceiling, a sink needs the overdraft even for small events. A
// revision larger than guaranteedBytes is then queued as a value of type Large instead of as
// encoded events.
const (
	// guaranteedBytes is how much each sink may hold even when the total is exceeded.
	guaranteedBytes = 64 << 10
	// smallMessageBytes is how much history is read at once while the total is exceeded.
	smallMessageBytes = 16 << 10
)

// sinkBudget accounts for the events in all sinks, including those being sent.
type sinkBudget struct {
	total  int64 // Options.TotalBytes
	queued atomic.Int64

	// Hub.mu guards the fields below.
	overdrawn map[any]struct{} // owners whose overdraft is in use
	waiting   []*Watcher       // unsynced watchers that wait for their owner's overdraft
}

func (b *sinkBudget) ceiling() int64 { return b.total * 3 / 2 }

func (b *sinkBudget) overTotal() bool { return b.queued.Load() > b.total }

func (b *sinkBudget) overCeiling() bool { return b.queued.Load() > b.ceiling() }

// needsOverdraft reports whether a sink needs its owner's overdraft to hold the given bytes.
func (b *sinkBudget) needsOverdraft(bytes int) bool {
	return bytes > guaranteedBytes && b.overTotal() || bytes > 0 && b.overCeiling()
}

// encoderLimit returns how many bytes may be encoded at once.
func (b *sinkBudget) encoderLimit(o *Options) int {
	switch {
	case o.LargeBytes == 0:
		return math.MaxInt
	case b.overCeiling():
		return min(o.LargeBytes, guaranteedBytes)
	}
	return o.LargeBytes
}

// historyBytes returns the size limit of the next history message. A single revision may exceed it.
func (b *sinkBudget) historyBytes(o *Options) int {
	if b.overTotal() {
		return min(smallMessageBytes, o.MessageBytes)
	}
	return o.MessageBytes
}

// blockIfOverdrawn reports whether w's next message needs an overdraft that is in use. If so, it
// puts the watcher on the waiting list until Hub.release frees capacity. The caller must hold
// Hub.mu.
func (b *sinkBudget) blockIfOverdrawn(w *Watcher) bool {
	if _, overdrawn := b.overdrawn[w.sink.owner]; !overdrawn || !b.needsOverdraft(int(w.nextBytes)) {
		return false
	}
	b.waiting = append(b.waiting, w)
	return true
}

// release returns to the budget the bytes that a sink has sent or discarded. If overdraft is true,
// it also releases the owner's overdraft. The caller must not hold any lock.
func (h *Hub) release(s *Sink, bytes int, overdraft bool) {
	if bytes == 0 && !overdraft {
		return
	}
	left := h.budget.queued.Add(-int64(bytes))
	fellBelow := func(bound int64) bool { return left <= bound && left+int64(bytes) > bound }
	if !fellBelow(h.budget.total) && !fellBelow(h.budget.ceiling()) && !overdraft {
		return
	}
	h.mu.Lock()
	if overdraft {
		delete(h.budget.overdrawn, s.owner)
	}
	waiting := h.budget.waiting
	h.budget.waiting = nil
	h.mu.Unlock()
	h.unblock(waiting)
}
