package watch

import (
	"math"
	"sync/atomic"
)

// What all sinks may hold together is Options.TotalBytes. Beyond it small events still flow, and large ones
// pass one sink of each owner at a time. Very many sinks could hold any amount of small ones. So half as much
// again is the ceiling: beyond it all events pass that way, and more than guaranteedBytes is a Large.
const (
	// guaranteedBytes may wait in each sink even when the total is reached.
	guaranteedBytes = 64 << 10
	// smallMessageBytes is how much history is read at once while the total is reached.
	smallMessageBytes = 16 << 10
)

// sinkBudget counts the events in all sinks, and those being sent.
type sinkBudget struct {
	total  int64 // Options.TotalBytes
	queued atomic.Int64

	// Overdrafts are the messages that were queued beyond the total. Hub.mu guards them.
	overdrawn map[any]struct{} // the owners of the sinks that hold one
	waiting   []*Watcher       // unsynced watchers whose owner has one already
}

func (b *sinkBudget) ceiling() int64 { return b.total * 3 / 2 }

func (b *sinkBudget) overTotal() bool { return b.queued.Load() > b.total }

func (b *sinkBudget) overCeiling() bool { return b.queued.Load() > b.ceiling() }

// needsOverdraft reports whether a sink may hold so many bytes only by its owner's overdraft.
func (b *sinkBudget) needsOverdraft(bytes int) bool {
	return bytes > guaranteedBytes && b.overTotal() || bytes > 0 && b.overCeiling()
}

// encoderRoom is how much may be encoded at once.
func (b *sinkBudget) encoderRoom(o *Options) int {
	switch {
	case o.LargeBytes == 0:
		return math.MaxInt
	case b.overCeiling():
		return min(o.LargeBytes, guaranteedBytes)
	}
	return o.LargeBytes
}

// historyBytes is the size of the next message of history, unless one revision is larger.
func (b *sinkBudget) historyBytes(o *Options) int {
	if b.overTotal() {
		return min(smallMessageBytes, o.MessageBytes)
	}
	return o.MessageBytes
}

// blockIfOverdrawn returns false if w may have its next message. Otherwise it keeps the
// watcher until there is room. It needs Hub.mu.
func (b *sinkBudget) blockIfOverdrawn(w *Watcher) bool {
	if _, overdrawn := b.overdrawn[w.sink.owner]; !overdrawn || !b.needsOverdraft(int(w.nextBytes)) {
		return false
	}
	b.waiting = append(b.waiting, w)
	return true
}

// release returns bytes that a sink has sent or discarded, and with overdraft its owner's overdraft.
// The caller holds no lock.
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
