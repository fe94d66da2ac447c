package daemon

import (
	"context"
	"time"

	"kvd/internal/clock"
	"kvd/internal/member"
)

const (
	// reportInterval limits the linearizable read that checks a report, and is the pause after one
	// that has succeeded.
	reportInterval = time.Second
	// reportLifetime is how long a report counts. The transport repeats it with every attempt to
	// connect to the peer.
	reportLifetime = 10 * time.Second
	// connectPatience is how long a member that is reported as removed may take to connect to a
	// quorum, and quorumPatience is how long it may take to complete a linearizable read.
	connectPatience = 2 * time.Second
	quorumPatience  = 30 * time.Second
)

const splitBrainMessage = "split brain: a peer reports this member as removed, but this member still has quorum and keeps serving; " +
	"the peer was probably recovered as a separate cluster while it was cut off; stop kvd on that host, and rejoin it to this cluster"

// removalReports decides whether to believe peers that report this member as removed. A peer that
// was forced into a cluster of its own during a partition says so about a healthy majority.
type removalReports struct {
	cluster *cluster
	reports chan member.ID

	reported  map[member.ID]time.Time // the latest report of each peer
	logged    map[member.ID]bool
	failing   time.Time // since when no linearizable read has succeeded; zero if the last one did
	connected time.Time // when a quorum was last connected, but not before failing
}

func newRemovalReports(c *cluster) *removalReports {
	return &removalReports{cluster: c, reports: make(chan member.ID, 64), reported: map[member.ID]time.Time{}, logged: map[member.ID]bool{}}
}

// add records a report. It never blocks.
func (r *removalReports) add(by member.ID) {
	select {
	case r.reports <- by:
	default: // The report will be repeated.
	}
}

// await returns true when this member must exit as removed, and false when ctx is done.
func (r *removalReports) await(ctx context.Context) bool {
	for {
		select {
		case by := <-r.reports:
			r.collect(by)
		case <-ctx.Done():
			return false
		}
		if !r.quorumRemains(func(member.ID) bool { return true }) {
			return true
		}
		if !r.hasQuorum(ctx) {
			if ctx.Err() == nil && r.outOfPatience() {
				return true
			}
			continue
		}
		r.failing = time.Time{}
		r.logSplitBrain()
		if clock.Sleep(ctx, reportInterval) != nil {
			return false
		}
	}
}

// collect forgets the expired reports, and records first and all queued ones.
func (r *removalReports) collect(first member.ID) {
	now := time.Now()
	for id, at := range r.reported {
		if now.Sub(at) > reportLifetime {
			delete(r.reported, id)
		}
	}
	if len(r.reported) == 0 {
		r.failing = time.Time{}
	}
	r.reported[first] = now
	for range len(r.reports) {
		r.reported[<-r.reports] = now
	}
}

// quorumRemains reports whether this member is in its own member list, and whether the usable voters
// that have not reported it as removed are a majority.
func (r *removalReports) quorumRemains(usable func(member.ID) bool) bool {
	listed, voters, remaining := false, 0, 0
	for _, m := range r.cluster.replica.View().Members.Members() {
		self := m.ID == r.cluster.self
		listed = listed || self
		if m.Learner {
			continue
		}
		voters++
		if self || r.reported[m.ID].IsZero() && usable(m.ID) {
			remaining++
		}
	}
	return listed && remaining > voters/2
}

// hasQuorum reports whether this member has a leader and is still a member after a linearizable
// read, which applies any removal that its own cluster has committed.
func (r *removalReports) hasQuorum(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, reportInterval)
	defer cancel()
	local := r.cluster.replica
	if local.Status().Leader == 0 || local.Barrier(ctx) != nil {
		return false
	}
	_, listed := local.View().Members.Member(r.cluster.self)
	return listed
}

// outOfPatience records a failed check, and reports whether the checks have failed for too long.
func (r *removalReports) outOfPatience() bool {
	now := time.Now()
	if r.failing.IsZero() {
		r.failing, r.connected = now, now
	}
	if r.quorumRemains(func(id member.ID) bool { return !r.cluster.transport.ActiveSince(id).IsZero() }) {
		r.connected = now
	}
	return now.Sub(r.connected) > connectPatience || now.Sub(r.failing) > quorumPatience
}

// logSplitBrain logs one error for each peer that has made a report.
func (r *removalReports) logSplitBrain() {
	for id := range r.reported {
		if !r.logged[id] {
			r.logged[id] = true
			r.cluster.logger.Error(splitBrainMessage, "remote-peer-name", r.cluster.nameOf(id), "remote-peer-id", id.String())
		}
	}
}
