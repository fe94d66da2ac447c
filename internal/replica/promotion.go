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
func (rn *renewals) ready() bool { return rn.servingTerm != 0 && rn.building == nil }

// buildDeadlines calls promote to fill a new set of deadlines. It does so on a separate goroutine
// if there are more than maxInline leases.
func (rn *renewals) buildDeadlines(promote func(*lease.Deadlines), leases int) {
	rn.deadlines.Clear()
	made := &deadlineBuild{deadlines: rn.deadlines}
	rn.building = made
	if leases <= rn.maxInline {
		promote(&made.deadlines)
		made.done.Store(true)
		rn.takeDeadlines()
		return
	}
	rn.builders.Go(func() {
		promote(&made.deadlines)
		made.done.Store(true)
		rn.member.wakeLoop()
	})
}

// takeDeadlines activates the new deadlines if the build is done, and retries the parked calls.
func (rn *renewals) takeDeadlines() {
	made := rn.building
	if made == nil || !made.done.Load() {
		return
	}
	rn.deadlines = made.deadlines
	rn.building = nil
	rn.leasesChanged(made.missed)
	rn.retryParked(math.MaxUint64)
}
