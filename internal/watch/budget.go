package watch

import "math"

// What all sinks may hold together is Options.TotalBytes. Beyond it small events still flow, and large ones
// pass one sink of each owner at a time. Very many sinks could hold any amount of small ones. So half as much
// again is the ceiling: beyond it all events pass that way, and more than guaranteedBytes is a Large.
const (
	// guaranteedBytes may wait in each sink even when the total is reached.
	guaranteedBytes = 64 << 10
	// smallMessageBytes is how much history is read at once while the total is reached.
	smallMessageBytes = 16 << 10
)

// overdrafts are the large messages that were queued beyond the total. Hub.mu guards them.
type overdrafts struct {
	owners  map[any]struct{} // of the sinks that hold one
	waiting []*Watcher       // unsynced watchers whose owner has one already
}

func (h *Hub) overTotal() bool { return h.queuedBytes.Load() > int64(h.o.TotalBytes) }

func (h *Hub) ceiling() int64 { return int64(h.o.TotalBytes) * 3 / 2 }

func (h *Hub) overCeiling() bool { return h.queuedBytes.Load() > h.ceiling() }

// needsOverdraft reports whether a sink may hold so many bytes only by its owner's overdraft.
func (h *Hub) needsOverdraft(bytes int) bool {
	return bytes > guaranteedBytes && h.overTotal() || bytes > 0 && h.overCeiling()
}

// encoderRoom is how much may be encoded at once.
func (h *Hub) encoderRoom() int {
	switch {
	case h.o.LargeBytes == 0:
		return math.MaxInt
	case h.overCeiling():
		return min(h.o.LargeBytes, guaranteedBytes)
	}
	return h.o.LargeBytes
}

// historyBytes is the size of the next message of history, unless one revision is larger.
func (h *Hub) historyBytes() int {
	if h.overTotal() {
		return min(smallMessageBytes, h.o.MessageBytes)
	}
	return h.o.MessageBytes
}

// blockIfOverdrawn returns false if w may have its next message. Otherwise it keeps the
// watcher until there is room. It needs Hub.mu.
func (h *Hub) blockIfOverdrawn(w *Watcher) bool {
	if _, overdrawn := h.overdrafts.owners[w.sink.owner]; !overdrawn || !h.needsOverdraft(int(w.nextBytes)) {
		return false
	}
	h.overdrafts.waiting = append(h.overdrafts.waiting, w)
	return true
}

// release returns bytes that a sink has sent or discarded, and with overdraft its owner's overdraft.
// The caller holds no lock.
func (h *Hub) release(s *Sink, bytes int, overdraft bool) {
	if bytes == 0 && !overdraft {
		return
	}
	left, total := h.queuedBytes.Add(-int64(bytes)), int64(h.o.TotalBytes)
	fellBelow := func(bound int64) bool { return left <= bound && left+int64(bytes) > bound }
	if !fellBelow(total) && !fellBelow(h.ceiling()) && !overdraft {
		return
	}
	h.mu.Lock()
	if overdraft {
		delete(h.overdrafts.owners, s.owner)
	}
	waiting := h.overdrafts.waiting
	h.overdrafts.waiting = nil
	h.mu.Unlock()
	h.unblock(waiting)
}
