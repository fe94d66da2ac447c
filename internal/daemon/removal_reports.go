package daemon

import (
	"context"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/bootstrap"
	"kvd/internal/state/member"
)

const (
	// quorumInterval is how often a member checks that it has quorum.
	quorumInterval = 500 * time.Millisecond
	// reportLifetime is how long a removal report, or any other sign of a split brain, stays valid.
	// Both are repeated more often than that.
	reportLifetime = 10 * time.Second
)

// removalReports decides what a member does when a peer reports it as removed. There is one rule:
// the member exits unless it had quorum during the reporter's recovery, and its cluster can still form one.
//
// Any other member may have been given up in that recovery, and must not revive the old cluster,
// however long it has run since. A member that had quorum then was not lost: the reporter
// was recovered while it was cut off, or is a copy. Exiting would then stop a working cluster, so the
// member keeps serving, and splitBrainWatch reports the split brain.
type removalReports struct {
	cluster     *cluster
	removed     func() *RemovedError
	added       chan struct{} // capacity 1
	periodsFile string

	mu       sync.Mutex
	quorum   quorumHistory
	reported map[member.ID]time.Time // the latest report of each peer
	evidence map[member.ID]recoveryEvidence
}

func newRemovalReports(m *memberRole, paths bootstrap.Paths) *removalReports {
	file := filepath.Join(paths.Own, bootstrap.QuorumPeriodsFile)
	earlier, err := readQuorumPeriods(file)
	if err != nil {
		m.logger.Warn("failed to read when this member has had quorum, so it exits if a recovery has removed it",
			"path", file, "error", err)
	}
	return &removalReports{
		cluster:     m.cluster,
		removed:     m.removedError,
		added:       make(chan struct{}, 1),
		periodsFile: file,
		quorum:      quorumHistory{tolerance: max(minQuorumTolerance, 5*m.config.Raft.ElectionTimeout), earlier: earlier},
		reported:    map[member.ID]time.Time{},
		evidence:    map[member.ID]recoveryEvidence{},
	}
}

// add records a report. It never blocks. Only a peer's first report triggers a check.
func (r *removalReports) add(by member.ID, recovered time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	_, isRepeated := r.reported[by]
	r.reported[by] = time.Now()
	if isRepeated {
		return
	}
	if e := r.evidence[by]; recovered.After(e.reported) {
		r.evidence[by] = recoveryEvidence{reported: recovered, after: e.after}
	}
	select {
	case r.added <- struct{}{}:
	default:
	}
}

// noteConnections records that the connected peers have not been recovered. A dead connection can look open for a
// while, so it counts only for an earlier time.
func (r *removalReports) noteConnections() {
	at := time.Now().Add(-r.quorum.tolerance)
	for _, m := range r.cluster.replica.View().Members.Members() {
		if !r.cluster.transport.ActiveSince(m.ID).IsZero() {
			r.mu.Lock()
			r.evidence[m.ID] = recoveryEvidence{reported: r.evidence[m.ID].reported, after: at}
			r.mu.Unlock()
		}
	}
}

// mayDispute reports whether this member is known to have had quorum during the recovery. One
// reporter's evidence is enough, because the others may have joined the recovered member later.
func (r *removalReports) mayDispute(reporters []member.Member) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.ContainsFunc(reporters, func(m member.Member) bool { return r.quorum.covers(r.evidence[m.ID], time.Now()) })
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

// checkStart returns a RemovedError if the report of a peer that is up requires this starting member to exit. It
// must precede the first client request, because the members that a recovery has removed can elect a
// leader among themselves before the report arrives.
//
// A peer with a new CA reports only in its next exchange of sides. Anyone can present an untrusted
// certificate, so that is a reason to wait for one exchange, but never to exit.
func (r *removalReports) checkStart(ctx context.Context) error {
	if foundOtherCA := r.cluster.transport.AwaitFirstContact(ctx); foundOtherCA {
		r.cluster.logger.Info("a peer has a certificate from another CA; waiting briefly in case a recovery has removed this member")
		select {
		case <-r.added:
		case <-time.After(sideInterval + sideTimeout):
		case <-ctx.Done():
		}
	}
	return r.check(r.current())
}

// check returns a RemovedError if the reports require this member to exit.
func (r *removalReports) check(reporters []member.Member) error {
	if len(reporters) == 0 || r.mayDispute(reporters) && r.quorumRemains(reporters) {
		return nil
	}
	removed := r.removed()
	if !r.cluster.replica.View().Members.Removed(r.cluster.self) {
		removed.Reporters = reporters
	}
	return removed
}

// run returns a RemovedError when this member must exit, and nil when ctx is done.
func (r *removalReports) run(ctx context.Context) error {
	for {
		select {
		case <-clock.NextPoll(quorumInterval):
		case <-r.added:
		case <-ctx.Done():
			return nil
		}
		reporters := r.current()
		if err := r.check(reporters); err != nil {
			return err
		}
		if r.cluster.replica.Status().Leader == 0 {
			continue
		}
		r.mu.Lock()
		r.quorum.extend(time.Now())
		isNewPeriod := r.quorum.latest.first.Equal(r.quorum.latest.last)
		r.mu.Unlock()
		r.noteConnections()
		if isNewPeriod {
			r.cluster.logger.Debug("this member will dispute a later recovery, provided that it has kept its quorum")
		}
	}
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
