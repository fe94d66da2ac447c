package replica

import (
	"log/slog"
	"slices"
	"time"

	"kvd/internal/state/member"
)

// leaderFailure speeds up failover when the leader's process has exited, so that the cluster need
// not wait for the election timeout. The loop owns it.
//
// The peer port of an exited leader refuses connections, whereas connections to a slow or
// partitioned leader time out. Each member that sees "connection refused" forgets the leader, and
// grants votes before the leader's lease has expired. A member that has not seen it denies its
// vote. That causes no disruption, because an election starts with pre-votes.
//
// A leader that has been removed from the cluster accepts no proposals, and is replaced in the same
// way.
type leaderFailure struct {
	*raftState
	options *Options
	logger  *slog.Logger

	campaignAt time.Time // when this member campaigns next; zero if no leader has failed
	until      time.Time // after this time, raft's normal election timeout applies
	term       uint64    // term of the last leader that was declared failed
	first      time.Time // when that leader was first declared failed
	last       time.Time // when the leader's port last refused a connection
}

// refusalGap separates two failures: a refused connection counts as a new failure if the previous
// one was longer ago than this. A member that cannot reach the port retries once a second.
const refusalGap = 10 * time.Second

// Refused tells the replica that a connection to a member's peer port was refused.
func (r *Replica) Refused(id member.ID) {
	// An error means that the member is stopping or overloaded. The normal election timeout still
	// applies.
	_ = r.inbox.queueCall(func(l *loop) {
		if l.core.leader == uint64(id) && !l.leaderFailure.onlyUnreachable() {
			l.leaderFailure.replace(uint64(id), "the leader's process has exited")
		}
	})
}

// onlyUnreachable records a refused connection to the leader. It reports whether this leader was
// already declared failed and turned out to be alive, which means that only this member cannot
// reach its port.
func (lf *leaderFailure) onlyUnreachable() bool {
	if lf.now.Sub(lf.last) > refusalGap {
		lf.term = 0 // the previous failure is unrelated
	}
	lf.last = lf.now
	return lf.term == lf.core.term && lf.now.Sub(lf.first) > lf.options.Election
}

// checkRemoved replaces the leader if it has been removed. It does not check whether the leader is
// a voter, because this member may not have applied the leader's promotion yet.
func (lf *leaderFailure) checkRemoved(members member.View) {
	if leader := lf.core.leader; members.Removed(member.ID(leader)) {
		lf.replace(leader, "the leader was removed from the cluster")
	}
}

// replace forgets the leader and schedules this member's campaign. The voters campaign in ID order,
// two heartbeat intervals apart, to avoid split votes. If one voter's log is too short to win, the
// next voter follows.
func (lf *leaderFailure) replace(id uint64, reason string) {
	voters := lf.core.conf.GetVoters()
	followsIt := id != 0 && lf.core.leader == id && lf.core.self != id
	if !followsIt || !lf.options.PreVote || !slices.Contains(voters, lf.core.self) {
		return
	}
	if err := lf.core.Forget(); err != nil {
		lf.logger.Debug("failed to forget the leader", "error", err)
		return
	}
	lf.logger.Warn(reason+"; electing a new leader", "leader", member.ID(id).String())
	rank := 0
	for _, v := range voters {
		if v != id && v < lf.core.self {
			rank++
		}
	}
	if lf.term != lf.core.term {
		lf.term = lf.core.term
		lf.first = lf.now
	}
	lf.campaignAt = lf.now.Add(time.Duration(2*rank) * lf.options.Heartbeat)
	lf.until = lf.now.Add(lf.options.Election)
}

// tick starts an election if this member's campaign is due.
func (lf *leaderFailure) tick() {
	switch {
	case lf.campaignAt.IsZero():
	case lf.core.leader != 0 || lf.core.Leading() || lf.now.After(lf.until):
		lf.campaignAt = time.Time{}
	case !lf.now.Before(lf.campaignAt):
		if err := lf.core.Campaign(); err != nil {
			lf.logger.Debug("failed to start an election", "error", err)
		}
		lf.campaignAt = lf.now.Add(time.Duration(2*len(lf.core.conf.GetVoters())) * lf.options.Heartbeat)
	}
}
