package replica

import "time"

// orphanProposals marks the waiters of all proposals that raft has accepted as orphaned. The loop
// calls it when the term changes.
func (in *inbox) orphanProposals() {
	in.mu.Lock()
	defer in.mu.Unlock()
	for _, w := range in.pending {
		w.orphaned = true
	}
	for _, p := range in.proposals {
		if w := in.pending[p.id]; w != nil {
			w.orphaned = false
		}
	}
}

// expireOrphansBy shortens the deadlines of orphaned proposals to due. The loop calls it when the
// first entry of a new term has been applied. A proposal that is still pending then was not in the
// new leader's log. Unless it is still being forwarded, it is lost, and its client should not wait
// for the full timeout.
func (in *inbox) expireOrphansBy(due int64) {
	in.mu.Lock()
	defer in.mu.Unlock()
	for _, w := range in.pending {
		if w.orphaned {
			w.due = min(w.due, due)
			in.earliest = min(in.earliest, due)
		}
	}
}

// overdueWaiter is a waiter whose deadline has passed.
type overdueWaiter struct {
	waiter   *waiter
	proposed bool // raft has accepted the proposal; if false, it is never proposed
}

// expire claims and returns the waiters whose deadlines have passed. It also drops the queued
// proposals that no longer have a waiter.
func (in *inbox) expire(now int64, timeout time.Duration) []overdueWaiter {
	in.mu.Lock()
	defer in.mu.Unlock()
	var out []overdueWaiter
	if len(in.pending) > 0 && now >= in.earliest {
		in.earliest = now + int64(timeout)
		for _, w := range in.pending {
			if w.due > now {
				in.earliest = min(in.earliest, w.due)
				continue
			}
			in.dropLocked(w)
			out = append(out, overdueWaiter{waiter: w, proposed: true})
		}
	}
	if len(in.proposals) > 0 {
		in.dropAbandonedLocked(out)
	}
	return out
}

// dropAbandonedLocked drops the queued proposals whose callers have stopped waiting. If such a
// proposal were executed afterward, it could overwrite newer writes. For each dropped proposal
// whose waiter is in the late slice, it sets overdue.proposed to false.
func (in *inbox) dropAbandonedLocked(late []overdueWaiter) {
	byID := make(map[uint64]int, len(late))
	for i, o := range late {
		byID[o.waiter.id] = i
	}
	kept := in.proposals[:0]
	for _, p := range in.proposals {
		if in.pending[p.id] != nil {
			kept = append(kept, p)
		} else if i, ok := byID[p.id]; ok {
			late[i].proposed = false
		}
	}
	clear(in.proposals[len(kept):])
	in.proposals = kept
}
