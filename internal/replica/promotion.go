package replica

import (
	"math"
	"sync/atomic"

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
