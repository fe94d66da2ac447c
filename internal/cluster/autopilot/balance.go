package autopilot

import (
	"fmt"
	"slices"
	"time"

	"kvd/internal/cluster/survey"
	"kvd/internal/health"
	"kvd/internal/state/member"
	"kvd/internal/state/quorum"
)

// balancer decides when to transfer leadership to a voter with a higher priority. Every member
// passes its observations to its own balancer. A follower is told to act only if its leader does not
// know about priorities. The zero value with Timers set is ready for use. A balancer is not safe for
// concurrent use.
type balancer struct {
	Timers timers

	term     uint64 // of the last observation; the streaks begin anew in each term
	ready    streaks
	attempts map[member.ID]attempt // by target
}

// attempt is the latest transfer to a member. Even a successful transfer starts a backoff, because
// a member that keeps losing leadership is as disruptive as one that fails to take it.
type attempt struct {
	at      time.Time
	backoff time.Duration // the next transfer to this member must wait this long
}

// decide returns the next step. It assumes that the caller attempts every transfer.
func (b *balancer) decide(o observation) decision {
	if o.Term != b.term {
		b.term = o.Term
		b.ready = nil
	}
	leader := o.leader()
	reached := o.Members.Where(func(m survey.Member) bool { return survey.Linked(leader, m) })
	reachesAll := func(m survey.Member) bool { return quorum.Reach(m, reached, survey.Linked) == len(reached) }
	b.ready = b.ready.update(&o, func(m survey.Member) bool { return isFit(m) && reachesAll(m) })
	preferred := o.Members.Voters().Where(func(m survey.Member) bool { return m.Priority() > leader.Priority() })
	if o.Leader != o.Self {
		// Only the best candidate asks, so that two followers do not compete.
		preferred = preferred.Where(isFit)
		if !leader.IsLegacy() || !leader.IsUp() || len(preferred) == 0 || slices.MaxFunc(preferred, byPriority).ID != o.Self {
			return decision{}
		}
		preferred = preferred.Where(func(m survey.Member) bool { return m.ID == o.Self })
	}
	if len(preferred) == 0 {
		return decision{}
	}
	hold := func(format string, args ...any) decision {
		return holdf(health.Waiting, "%s remains the leader %s", leader.Label(), fmt.Sprintf(format, args...))
	}
	eligible := b.eligible(&o, preferred, b.Timers.TargetReady)
	if len(eligible) == 0 && leader.IsTieBreaker() {
		eligible = b.eligible(&o, preferred, 0)
	}
	switch {
	case o.Pinned == o.Leader:
		return hold("for %s after move-leader", b.Timers.Pin)
	case o.Vacancy().Phase == survey.Open && !leader.IsTieBreaker():
		return hold("until the replacement of a voter has finished")
	case len(eligible) > 0:
		return b.transfer(&o, leader, reached.Successor(eligible))
	case preferred.Any(func(m survey.Member) bool { return b.backingOff(m.ID, o.Now) }):
		return hold("for now, because a recent transfer to a voter with a higher priority (%s) failed or did not last", preferred.Labels())
	case len(preferred.Where(isImpaired)) == len(preferred):
		return hold("because the voters with a higher priority (%s) have recently been slow", preferred.Labels())
	case preferred.Any(isFit) && !preferred.Where(isFit).Any(reachesAll):
		return hold("until a voter with a higher priority (%s) is connected to all members that the leader reaches", preferred.Labels())
	}
	return hold("until a voter with a higher priority (%s) is healthy and up to date", preferred.Labels())
}

func isImpaired(m survey.Member) bool { return m.Role != nil && m.Role.Impaired }

func isFit(m survey.Member) bool { return m.Ready && !isImpaired(m) }

// eligible returns the members that have been ready for d and may be tried now.
func (b *balancer) eligible(o *observation, members survey.Members, d time.Duration) survey.Members {
	return members.Where(func(m survey.Member) bool { return b.ready.lasted(m.ID, o.Now, d) && !b.backingOff(m.ID, o.Now) })
}

func (b *balancer) backingOff(id member.ID, now time.Time) bool {
	last, tried := b.attempts[id]
	return tried && now.Sub(last.at) < last.backoff
}

// transfer records an attempt. The backoff doubles up to timers.Pin, and is forgotten after twice
// that time without an attempt.
func (b *balancer) transfer(o *observation, leader, to survey.Member) decision {
	backoff := b.Timers.TargetReady
	if leader.IsTieBreaker() {
		backoff /= 10
	}
	if last, tried := b.attempts[to.ID]; tried && o.Now.Sub(last.at) < 2*b.Timers.Pin {
		backoff = min(2*last.backoff, b.Timers.Pin)
	}
	if b.attempts == nil {
		b.attempts = map[member.ID]attempt{}
	}
	b.attempts[to.ID] = attempt{o.Now, backoff}
	return decision{
		Transfer: to.ID, State: health.Acted,
		Text: fmt.Sprintf("transferred leadership from %s (priority %d) to %s (priority %d)",
			leader.Label(), leader.Priority(), to.Label(), to.Priority()),
	}
}
