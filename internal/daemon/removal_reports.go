package daemon

import (
	"context"
	"slices"
	"sync"
	"time"

	"kvd/internal/state/member"
)

const (
	// quorumInterval is how often a member checks that it has quorum.
	quorumInterval = 500 * time.Millisecond
	// reportLifetime is how long a removal report, or any other sign of a split brain, stays valid.
	// Both are repeated more often than that.
	reportLifetime = 10 * time.Second
	// minQuorumTolerance is the lower limit of quorumStreak.tolerance. It exceeds the time that the transport
	// needs to redial a peer, so a report that was waiting when the quorum formed arrives within it.
	minQuorumTolerance = 5 * time.Second
)

// quorumStreak is the current period in which a member has had quorum without interruption.
type quorumStreak struct {
	// tolerance is the longest gap that is no interruption, such as an election. It is also how long a
	// streak must last to count.
	tolerance   time.Duration
	first, last time.Time // when the member was seen to have quorum; zero before the first time
}

// extend records that the member has quorum now.
func (s *quorumStreak) extend(now time.Time) {
	if now.Sub(s.last) > s.tolerance {
		s.first = now
	}
	s.last = now
}

// isKept reports whether the member has kept its quorum.
func (s *quorumStreak) isKept(now time.Time) bool {
	return s.last.Sub(s.first) >= s.tolerance && now.Sub(s.last) <= s.tolerance
}

// removalReports decides what a member does when a peer reports it as removed. There is one rule:
// the member exits unless it has kept its quorum.
//
// A member that has just started, or has been without quorum, may have been given up in a recovery,
// and must not revive the old cluster. A member that has kept its quorum was not lost: the reporter
// was recovered while it was cut off. Exiting would then stop a working cluster, so the member keeps
// serving, and splitBrainWatch reports the split brain.
type removalReports struct {
	cluster *cluster
	removed func() *RemovedError
	streak  quorumStreak  // owned by run
	added   chan struct{} // capacity 1

	mu       sync.Mutex
	reported map[member.ID]time.Time // the latest report of each peer
}

func newRemovalReports(m *memberRole) *removalReports {
	return &removalReports{
		cluster:  m.cluster,
		removed:  m.removedError,
		streak:   quorumStreak{tolerance: max(minQuorumTolerance, 5*m.config.Raft.ElectionTimeout)},
		added:    make(chan struct{}, 1),
		reported: map[member.ID]time.Time{},
	}
}

// add records a report. It never blocks. Only a peer's first report triggers a check, because the check
// sends a heartbeat to which that peer responds with another report.
func (r *removalReports) add(by member.ID) {
	r.mu.Lock()
	defer r.mu.Unlock()
	_, isRepeated := r.reported[by]
	r.reported[by] = time.Now()
	if isRepeated {
		return
	}
	select {
	case r.added <- struct{}{}:
	default:
	}
}

// current returns the peers whose reports are valid. It is safe for concurrent use.
func (r *removalReports) current() (reporters []member.Member) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for id, at := range r.reported {
		if time.Since(at) > reportLifetime {
			delete(r.reported, id)
			continue
		}
		reporter, _ := r.cluster.replica.View().Members.Member(id)
		reporter.ID = id // This member may not list the reporter.
		reporters = append(reporters, reporter)
	}
	return reporters
}

// checkStart returns a RemovedError if a peer that is up reports this starting member as removed. It
// must precede the first client request, because the members that a recovery has removed can elect a
// leader among themselves before the report arrives.
func (r *removalReports) checkStart(ctx context.Context) error {
	r.cluster.transport.AwaitFirstContact(ctx)
	if reporters := r.current(); len(reporters) > 0 {
		return r.exitError(reporters)
	}
	return nil
}

// run returns a RemovedError when this member must exit, and nil when ctx is done.
func (r *removalReports) run(ctx context.Context) error {
	tick := time.NewTicker(quorumInterval)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
		case <-r.added:
		case <-ctx.Done():
			return nil
		}
		reporters := r.current()
		wasKept := r.streak.isKept(time.Now())
		hasQuorum := r.cluster.replica.Status().Leader != 0
		if len(reporters) > 0 {
			if !wasKept || !r.quorumRemains(reporters) {
				return r.exitError(reporters)
			}
			hasQuorum = r.cluster.confirmQuorum(ctx) == nil
		}
		if hasQuorum {
			r.streak.extend(time.Now())
		}
		if !wasKept && r.streak.isKept(time.Now()) {
			r.cluster.logger.Debug("this member has kept its quorum, and would dispute a report of its removal")
		}
	}
}

// exitError returns the error with which this member exits.
func (r *removalReports) exitError(reporters []member.Member) error {
	removed := r.removed()
	if !r.cluster.replica.View().Members.Removed(r.cluster.self) {
		removed.Reporters = memberNames(reporters)
	}
	return removed
}

// quorumRemains reports whether this member is in its own member list, and whether the members other
// than the reporters can form a quorum.
func (r *removalReports) quorumRemains(reporters []member.Member) bool {
	members := r.cluster.replica.View().Members.Members()
	isSilent := func(m member.Member) bool { return !hasMember(reporters, m.ID) }
	return hasMember(members, r.cluster.self) && member.FormQuorum(members, isSilent)
}

func hasMember(members []member.Member, id member.ID) bool {
	return slices.ContainsFunc(members, func(m member.Member) bool { return m.ID == id })
}
