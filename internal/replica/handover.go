package replica

import "time"

// leadershipTransfer holds the calls that wait for a leadership transfer to finish.
type leadershipTransfer struct {
	to      uint64
	waiting []waitingCall[struct{}]
}

func (h *leadershipTransfer) join(to uint64, w waitingCall[struct{}]) {
	if h.to != to {
		h.fail(ErrTimeoutTransfer) // raft abandons a transfer when it gets a new target
	}
	h.to = to
	h.waiting = append(h.waiting, w)
}

// leaderChanged completes the waiting calls if the target has become the leader.
func (h *leadershipTransfer) leaderChanged(leader uint64) {
	if leader != 0 && leader == h.to {
		h.fail(nil)
	}
}

func (h *leadershipTransfer) tick(now time.Time) {
	h.waiting = dropOverdue(h.waiting, now, ErrTimeoutTransfer)
}

// fail completes the waiting calls with err. A nil error means success.
func (h *leadershipTransfer) fail(err error) {
	replyToAll(h.waiting, err)
	h.waiting = nil
}
