package cluster

import (
	"math/bits"
	"slices"
	"time"

	"kvd/internal/sim/plan"
)

// The times within which a cluster must react, counted from the start or end of the latest fault.
const (
	electionLimit = 15 * time.Second
	writeLimit    = 25 * time.Second // plus the time to transfer snapshots
	readLimit     = 15 * time.Second // for a member that has served reads despite the faults
	reportLimit   = 60 * time.Second // for a split
	// connectionLimit is the longest interruption that an established connection must survive.
	connectionLimit = 15 * time.Second
	// etcdConnectionLimit leaves room for TCP's backoff, because etcd closes a connection after 5 s of silence.
	etcdConnectionLimit = time.Second
)

// monitor checks that every history makes progress.
func (w *world) monitor() {
	leaderSeen := map[*history]time.Duration{}
	for {
		time.Sleep(time.Second)
		w.checkEarlierMembers()
		for _, h := range w.histories.all {
			if h.leader() != nil && h.leader().isAvailable() {
				leaderSeen[h] = w.now()
			}
			if h.successor == nil && w.operator.commands == 0 {
				w.checkProgress(h, leaderSeen[h])
			}
		}
	}
}

func (w *world) checkProgress(h *history, leaderSeen time.Duration) {
	since := func(at time.Duration) time.Duration { return w.now() - max(at, w.lastChange) }
	voters := filter(w.hosts, h.isVoter)
	healthy := w.connectedQuorum(h, filter(voters, (*host).isAvailable))
	limit := writeLimit + w.transferTime()
	if healthy != nil {
		w.count(plan.CheckedProgress)
	}
	if healthy != nil && since(h.lastWrite) > limit {
		w.failf(plan.NoProgress, "%v are a connected quorum with healthy disks, but no write has succeeded for %v%s",
			healthy, limit, while(w.obstacleTo(healthy)))
	}
	// A member can vote without its database, but it cannot lead.
	electors := w.connectedQuorum(h, filter(voters, (*host).canVote))
	canLead := slices.ContainsFunc(electors, (*host).isAvailable)
	allServing := len(filter(electors, (*host).isServing)) == len(electors)
	if canLead && allServing && since(max(leaderSeen, h.lastWrite)) > electionLimit {
		w.failf(plan.NoLeader, "%v are a connected quorum that can vote, but have had no leader for %v%s",
			electors, electionLimit, while(w.obstacleTo(electors)))
	}
	for _, v := range h.serving() {
		workedDespiteFaults := v.status.lastRead > w.lastChange+5*time.Second
		if workedDespiteFaults && v.isAvailable() && h.isVoter(v) && since(v.status.lastRead) > readLimit {
			w.harm(plan.MemberCutOff)
		}
	}
}

// obstacleTo returns a situation that may keep a quorum from working, or "".
func (w *world) obstacleTo(quorum []*host) string {
	kept := uint64(w.setup.SnapshotCount)
	for _, a := range quorum {
		for _, b := range quorum {
			if kept > 0 && a.wal.last+kept < b.status.applied && a.dialFailures+b.dialFailures > 0 {
				return plan.SnapshotCannotDial
			}
		}
	}
	return ""
}

// transferTime returns the time that is allowed for snapshots and large entries.
func (w *world) transferTime() time.Duration {
	slowest := 0
	for i, a := range w.hosts {
		for _, b := range w.hosts[:i] {
			if rate := w.link(a, b).BytesPerSecond; rate > 0 && (slowest == 0 || rate < slowest) {
				slowest = rate
			}
		}
	}
	if slowest == 0 {
		return 0
	}
	return 2 * time.Duration(w.clients.bytesWritten) * time.Second / time.Duration(slowest)
}

// canCommunicate reports whether nothing outside kvd keeps two members from exchanging messages.
func (w *world) canCommunicate(a, b *host) bool {
	if link := w.link(a, b); !link.IsOpenFrom(a.Host) || !link.IsOpenFrom(b.Host) {
		return false
	}
	for _, h := range []*host{a, b} {
		if h.dialFailures > 0 && !w.keepsConnection(a, b, h.dialFailedAt) {
			return false
		}
	}
	return true
}

// keepsConnection reports whether two members were connected before a time, and have had no
// interruption since that a connection cannot survive.
func (w *world) keepsConnection(a, b *host, since time.Duration) bool {
	const connectTime = 3 * time.Second
	for _, h := range []*host{a, b} {
		if !h.isServing() || h.service.readyAt > since-connectTime {
			return false
		}
	}
	var interrupted time.Duration
	for _, step := range w.result.Executed {
		interrupts := step.Action.Interrupts()
		end := w.readyAt + step.At + step.Duration
		if interrupts && end > since-connectTime && w.readyAt+step.At < since {
			return false // The members may have been dialing when new connections began to fail.
		}
		if interrupts && end > since {
			interrupted += step.Duration
		}
	}
	if a.runsEtcd() || b.runsEtcd() {
		return interrupted < etcdConnectionLimit
	}
	return interrupted < connectionLimit
}

// connectedQuorum returns some of the voters that can all communicate and form a quorum, or nil.
func (w *world) connectedQuorum(h *history, voters []*host) []*host {
	for subset := range uint(1) << len(voters) {
		if bits.OnesCount(subset) != h.quorum() {
			continue
		}
		var chosen []*host
		for i, v := range voters {
			isApart := func(other *host) bool { return !w.canCommunicate(v, other) }
			if subset>>i&1 == 1 && !slices.ContainsFunc(chosen, isApart) {
				chosen = append(chosen, v)
			}
		}
		if len(chosen) == h.quorum() {
			return chosen
		}
	}
	return nil
}
