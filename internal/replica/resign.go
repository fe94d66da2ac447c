package replica

import (
	"cmp"
	"log/slog"
	"slices"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
	"kvd/internal/state/quorum"
)

const (
	// resignedFor is how long a member that resigned is avoided as a successor. Without it,
	// leadership would rotate endlessly if the cause is the leader's workload or the whole network.
	resignedFor = 5 * time.Minute
	// recoveredAfter is for how many election timeouts a successor must not have been stalled. A member
	// whose writes all take long does not count as stalled at the beginning of each write.
	recoveredAfter = 2 * stalledAfter
)

// resignation transfers leadership away from a leader that can write its WAL, but cannot commit or apply
// entries. Raft does not replace such a leader, because its heartbeats arrive. The loop owns the resignation.
type resignation struct {
	core    *Core
	options *Options
	peers   *peerHealth
	commits *commitWatch
	send    func([]*raftpb.Message)
	logger  *slog.Logger
	metrics *Metrics

	dueSince  time.Time    // since when the rule has held; zero if it does not
	attempt   ResignReason // reason for the attempt in progress; empty if there is none
	attemptAt time.Time    // time of the latest attempt
	reason    ResignReason // reason for the latest successful attempt
	at        time.Time    // when it succeeded
}

// successor returns the voter that should take over, or zero if the leader must stay. That voter is up to
// date, and has not stalled recently.
//
// commitStall is zero if the leader's own database or applier is stuck. The followers then still serve, so the
// successor must be connected to all of them. If the leader cannot commit instead, no member serves writes, but a new
// leader might fare no better. It must be connected to a quorum of such voters, whose disks do not explain the stall. A
// voter that waits for a snapshot is not up to date, so a snapshot that the quorum depends on is not interrupted.
func (r *resignation) successor(commitStall time.Duration) uint64 {
	type voter struct {
		id, match uint64
		report    healthReport
	}
	var responsive, candidates []voter
	r.core.Progress(func(id, match uint64) {
		report, responds := r.peers.of(id)
		if !responds || report.walState() == walHung || id == r.core.self || !slices.Contains(r.core.Voters(), id) {
			return
		}
		responsive = append(responsive, voter{id, match, report})
		upToDate := match > 0 && match >= r.commits.settled
		if upToDate && !r.peers.stalledWithin(id, recoveredAfter*r.options.Election) {
			candidates = append(candidates, voter{id, match, report})
		}
	})
	linked := func(a, b voter) bool { return r.peers.linked(a.id, b.id) }
	if commitStall > 0 {
		backers := slices.DeleteFunc(candidates, func(v voter) bool { return v.report.latency() > commitStall/fasterBy })
		candidates = slices.DeleteFunc(slices.Clone(backers), func(v voter) bool {
			return v.report.has(reportResigned) || quorum.Reach(v, backers, linked) < r.core.Quorum()
		})
	}
	best, reachesAll := quorum.Successor(candidates, responsive, linked, func(a, b voter) int {
		return cmp.Or(cmp.Compare(a.match, b.match), cmp.Compare(b.report.latency(), a.report.latency()))
	})
	if commitStall == 0 && (!reachesAll || len(responsive)+1 < r.core.Quorum()) {
		return 0
	}
	return best.id
}

// recordSilence is called on every tick of a leader that is silent. If that leader is replaced, the metric and
// the symptom count it as a resignation.
func (r *resignation) recordSilence(now time.Time) {
	if !r.attempting(now) {
		r.logger.Warn("the leader sends no heartbeats while its WAL is hung, so that the other voters can elect a new leader")
	}
	r.attempt = ResignHungDisk
	r.attemptAt = now
	r.dueSince = time.Time{}
}

// tick transfers leadership to the successor, which is zero if the leader must stay. The rule must
// have held for half an election timeout, because voters that return respond to heartbeats before
// they acknowledge entries. They look like successors just before a stall ends anyway.
func (r *resignation) tick(now time.Time, reason ResignReason, to uint64) {
	switch {
	case to == 0:
		r.dueSince = time.Time{}
		return
	case r.dueSince.IsZero():
		r.dueSince = now
	}
	if now.Sub(r.dueSince) < r.options.Election/2 || r.attempting(now) {
		return
	}
	r.attempt = reason
	r.attemptAt = now
	r.logger.Warn("transferring leadership because this member is degrading the cluster",
		"reason", string(reason), "to", member.ID(to).String())
	if reason != ResignCommitStalled {
		r.core.Transfer(to)
		return
	}
	// Raft's transfer would first wait for the successor to catch up, but entries are not reaching
	// it. Tell it to start an election instead, which is safe at any time.
	r.send([]*raftpb.Message{{Type: raftpb.MsgTimeoutNow.Enum(), From: new(r.core.self), To: &to, Term: new(r.core.term)}})
}

// attempting reports whether the latest attempt may still succeed.
func (r *resignation) attempting(now time.Time) bool {
	return r.attempt != "" && now.Sub(r.attemptAt) <= 2*r.options.Election
}

// leadershipChanged completes the attempt in progress.
func (r *resignation) leadershipChanged(now time.Time) {
	if r.attempting(now) {
		r.reason = r.attempt
		r.at = now
		r.metrics.resignations.WithLabelValues(string(r.reason)).Inc()
	}
	r.attempt = ""
	r.dueSince = time.Time{}
}

// recent returns why this member resigned, if it did within resignedFor.
func (r *resignation) recent(now time.Time) ResignReason {
	if now.Sub(r.at) > resignedFor {
		return ""
	}
	return r.reason
}

// minThroughput, in bytes per second, is the slowest link that does not count as a failure to
// replicate.
const minThroughput = 256 << 10

// commitWatch detects a leader whose entries do not reach a quorum, as behind an MTU black hole.
// It follows the index that a quorum has acknowledged, not the commit index, which stands still
// while a new leader replicates the entries of earlier terms. The loop owns it.
type commitWatch struct {
	core    *Core
	options *Options

	largest      int    // bytes of the largest append that has not reached a quorum
	largestIndex uint64 // the last entry of that append

	replicated uint64    // Core.QuorumIndex at the last tick
	since      time.Time // since when entries have waited without that index advancing

	// settled is the value that replicated had one to two election timeouts ago. A voter that has
	// this entry is up to date. Under load, a healthy voter often lacks the very latest entries.
	settled   uint64
	sample    uint64 // the next value of settled
	sampledAt time.Time
}

// appended records entries that raft has added to the log.
func (w *commitWatch) appended(entries []*raftpb.Entry) {
	bytes := entryBytes(entries)
	if bytes >= w.largest || w.largestIndex <= w.replicated {
		w.largest = bytes
		w.largestIndex = entries[len(entries)-1].GetIndex()
	}
}

// reset forgets all waits, because leadership has changed.
func (w *commitWatch) reset(now time.Time) {
	w.since = now
	w.replicated = w.core.commit
	w.settled = w.core.commit
	w.sample = w.core.commit
}

// update is called on every tick of a leader. It returns how long entries have waited without any
// of them reaching a quorum. The result is zero until it exceeds two election timeouts plus the
// time to send the first message. Time before resumed, when the process was paused, does not count.
func (w *commitWatch) update(now, resumed time.Time) (stall time.Duration) {
	replicated := w.core.QuorumIndex()
	if replicated >= w.core.last || replicated > w.replicated {
		w.replicated = replicated
		w.since = now
	}
	if now.Sub(w.sampledAt) >= w.options.Election {
		w.settled = w.sample
		w.sample = w.replicated
		w.sampledAt = now
	}
	waited := min(now.Sub(w.since), now.Sub(resumed))
	firstMessage := min(w.largest, max(maxMessageBytes, w.options.MaxRequestBytes))
	if waited < 2*w.options.Election+time.Duration(firstMessage)*time.Second/minThroughput {
		return 0
	}
	return waited
}
