package member

import (
	"errors"
	"fmt"
	"time"

	"kvd/internal/state/quorum"
)

// Errors for changes that are rejected before they are proposed. Unlike the errors of Validate,
// they depend on one member's current view of the cluster.
var (
	ErrNotEnoughStarted = errors.New("re-configuration failed due to not enough started members")
	ErrUnhealthy        = errors.New("unhealthy cluster")
)

// stableAfter is how long a member must have been connected before it counts as available.
const stableAfter = 5 * time.Second

// Connections is a snapshot of a member's connections to its peers.
type Connections struct {
	Self        ID
	Now         time.Time
	ActiveSince func(ID) time.Time // returns zero if not connected; never called for Self
}

// countStable counts the members that have been connected for at least stableAfter, including Self.
func (c Connections) countStable(members []Member) (n int) {
	for _, m := range members {
		if m.ID == c.Self {
			n++
		} else if since := c.ActiveSince(m.ID); !since.IsZero() && since.Before(c.Now.Add(-stableAfter)) {
			n++
		}
	}
	return n
}

// MayAdd returns an error if adding a member now could cause a loss of quorum. A new voter raises
// the quorum before it is running. A learner does not, so adding one requires only a quorum of the
// current voters.
func (v View) MayAdd(learner bool, conns Connections) error {
	voters := Voters(v.Members())
	n := len(voters)
	if !learner {
		// A single-member cluster may add a second member that has never run. This is how a
		// restored cluster is expanded.
		started := countStarted(voters)
		if started < quorum.Size(n+1) && !(n == 1 && started == 1) {
			return fmt.Errorf("add a voter with %d of %d started: %w", started, n, ErrNotEnoughStarted)
		}
		n++
	}
	if len(voters) == 1 {
		return nil
	}
	if connected := conns.countStable(voters); connected < quorum.Size(n) {
		return fmt.Errorf("add a member with %d of %d connected for %v: %w", connected, len(voters), stableAfter, ErrUnhealthy)
	}
	return nil
}

// MayRemove returns an error if the remaining members would not have a quorum. A learner can always
// be removed. A voter that is down can be removed regardless of how many others are connected.
func (v View) MayRemove(id ID, conns Connections) error {
	if m, ok := v.Member(id); ok && m.Learner {
		return nil
	}
	voters := Voters(v.Members())
	n, started := 0, 0
	for _, m := range voters {
		if m.ID == id {
			continue
		}
		n++
		if m.Started() {
			started++
		}
	}
	if started < quorum.Size(n) {
		return fmt.Errorf("remove %s and leave %d of %d started: %w", id, started, n, ErrNotEnoughStarted)
	}
	if id != conns.Self && conns.ActiveSince(id).IsZero() {
		return nil
	}
	if connected := conns.countStable(voters); connected-1 < quorum.Size(len(voters)-1) {
		return fmt.Errorf("remove %s with %d of %d connected for %v: %w", id, connected, len(voters), stableAfter, ErrUnhealthy)
	}
	return nil
}

// MayPromote returns an error if too few voters have started to promote a learner safely.
func (v View) MayPromote() error {
	voters := Voters(v.Members())
	if started := countStarted(voters); started+1 < quorum.Size(len(voters)+1) {
		return fmt.Errorf("promote a learner with %d of %d started: %w", started, len(voters), ErrNotEnoughStarted)
	}
	return nil
}

// maxMissingEntries is how far a learner may lag and still be promoted. It is the number of entries
// that a leader usually keeps in memory, so a learner that needs a snapshot lags further.
const maxMissingEntries = 5000

// Ready reports whether a learner has caught up enough to be promoted. The arguments are the
// learner's last log index (match) and the leader's (last). etcd requires only 90% of the log,
// which can leave a large backlog if the log is long.
func Ready(match, last uint64) bool {
	return match >= last || float64(match)/float64(last) >= 0.9 && last-match <= maxMissingEntries
}

func countStarted(members []Member) (n int) {
	for _, m := range members {
		if m.Started() {
			n++
		}
	}
	return n
}
