package replica

import (
	"time"

	"kvd/internal/state/member"
)

// leadershipChanged handles a change of leader, role or term.
func (l *loop) leadershipChanged() {
	was := l.r.leadership.Load()
	is := &leadership{leader: l.core.leader, term: l.core.term, state: l.core.state, since: was.since}
	if is.leader != was.leader && is.leader != 0 {
		is.since = time.Now()
		l.r.metrics.leaderChanges.Inc()
		l.r.logger.Info("elected leader", "leader", member.ID(is.leader).String(), "term", is.term)
	}
	if is.term != was.term {
		l.r.inbox.orphanProposals()
	}
	l.r.leadership.Store(is)
	l.health.leadershipChanged()
	l.r.metrics.setLeadership(is.leader != 0, l.core.Leading())
	if !l.core.Leading() || l.core.term != l.servingTerm {
		l.r.singleMember.Store(false)
		l.reads.dropRemote()
		l.servingTerm = 0
		l.leases.demote()
	}
	if is.leader != was.leader && was.leader != 0 {
		l.reads.fail(ErrLeaderChanged)
	}
	l.transfer.leaderChanged(is.leader)
}

// startTransfer starts a leadership transfer to another member. It replies to w when that member is the
// leader.
func (l *loop) startTransfer(to uint64, w waitingCall[struct{}]) {
	switch {
	case !l.core.Leading():
		w.reply(struct{}{}, ErrNotLeader)
	case to == l.core.self:
		w.reply(struct{}{}, nil)
	default:
		l.core.Transfer(to)
		l.transfer.join(to, w)
	}
}
