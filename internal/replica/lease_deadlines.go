package replica

import (
	"cmp"
	"context"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"kvd/internal/state"
	"kvd/internal/state/lease"
)

// maxInlineLeases is the most leases for which the loop builds the deadlines inline. That takes a
// few milliseconds.
const maxInlineLeases = 20_000

// deadlineBuild holds the deadlines that a new leader is building. With many leases, a separate
// goroutine builds them, because the loop would otherwise miss heartbeats. Until the build is done,
// no lease expires and renewals wait.
type deadlineBuild struct {
	deadlines lease.Deadlines
	done      atomic.Bool         // once true, the loop owns deadlines
	missed    []state.LeaseChange // lease changes since the build began; owned by the loop
}

// ready reports whether this member is the leader and has the deadlines of all leases.
func (t *leaseTracker) ready() bool { return t.servingTerm != 0 && t.building == nil }

// buildDeadlines calls promote to fill a new set of deadlines. It does so on a separate goroutine
// if there are more than maxInline leases.
func (t *leaseTracker) buildDeadlines(promote func(*lease.Deadlines), leases int) {
	t.deadlines.Clear()
	build := &deadlineBuild{deadlines: t.deadlines}
	t.building = build
	if leases <= t.maxInline {
		promote(&build.deadlines)
		build.done.Store(true)
		t.takeDeadlines()
		return
	}
	t.builders.Go(func() {
		promote(&build.deadlines)
		build.done.Store(true)
		t.member.wakeLoop()
	})
}

// takeDeadlines activates the new deadlines if the build is done, and retries the parked calls.
func (t *leaseTracker) takeDeadlines() {
	build := t.building
	if build == nil || !build.done.Load() {
		return
	}
	t.deadlines = build.deadlines
	t.building = nil
	t.leasesChanged(build.missed)
	t.retryParked(math.MaxUint64)
}

// deadlinesPerCall is how many deadlines one call looks up. The loop does nothing else during a
// call.
const deadlinesPerCall = 4096

// Leases returns the IDs of all leases. The leader sorts them by expiry time. Other members do not
// know the deadlines, and sort them by ID.
func (r *Replica) Leases(ctx context.Context) ([]lease.ID, error) {
	type expiry struct {
		id lease.ID
		at time.Time
	}
	var all []expiry
	now := time.Now()
	for _, l := range r.view.Load().Leases.All() {
		all = append(all, expiry{l.ID, now.Add(seconds(l.Left()))})
	}
	leads := true
	for chunk := range slices.Chunk(all, deadlinesPerCall) {
		var err error
		leads, err = callLoop(ctx, r, func(l *loop, reply reply[bool]) {
			for i := range chunk {
				if at, ok := l.leases.deadlines.Deadline(chunk[i].id); ok {
					chunk[i].at = at
				}
			}
			reply(l.core.Leading() && l.leases.ready(), nil)
		})
		if err != nil {
			return nil, err
		}
		if !leads {
			break
		}
	}
	if leads {
		slices.SortFunc(all, func(a, b expiry) int { return cmp.Or(a.at.Compare(b.at), cmp.Compare(a.id, b.id)) })
	}
	ids := make([]lease.ID, len(all))
	for i, l := range all {
		ids[i] = l.id
	}
	return ids, nil
}
