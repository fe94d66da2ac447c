package replica

import "time"

// handover holds the calls that wait for another member to become the leader.
type handover struct {
	to      uint64
	waiting []waiting[struct{}]
}

func (h *handover) join(to uint64, w waiting[struct{}]) {
	if h.to != to {
		h.fail(ErrTimeoutTransfer) // raft follows the last order
	}
	h.to = to
	h.waiting = append(h.waiting, w)
}

// leaderChanged ends the waiting when the wanted member leads.
func (h *handover) leaderChanged(leader uint64) {
	if leader != 0 && leader == h.to {
		h.fail(nil)
	}
}

func (h *handover) tick(now time.Time) {
	h.waiting = dropOverdue(h.waiting, now, ErrTimeoutTransfer)
}

// fail ends the waiting; a nil error means success.
func (h *handover) fail(err error) {
	replyToAll(h.waiting, err)
	h.waiting = nil
}
