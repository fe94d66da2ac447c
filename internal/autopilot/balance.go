package autopilot

import (
	"fmt"
	"slices"
	"time"

	"kvd/internal/member"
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

// decide returns the next step. It assumes that the caller attempts every actionTransfer.
func (b *balancer) decide(o observation) decision {
	if o.Term != b.term {
		b.term, b.ready = o.Term, nil
	}
	b.ready = b.ready.update(&o, func(m observedMember) bool { return m.Ready && !m.Impaired })
	leader := o.member(o.Leader)
	preferred := filter(o.voters(), func(m observedMember) bool { return m.Priority > leader.Priority })
	if o.Leader != o.Self {
		// Only the best candidate asks, so that two followers do not compete.
		preferred = filter(preferred, func(m observedMember) bool { return m.Ready && !m.Impaired })
		if !leader.Legacy || !leader.Responded || len(preferred) == 0 || slices.MaxFunc(preferred, byPriority).ID != o.Self {
			return decision{}
		}
		preferred = []observedMember{o.member(o.Self)}
	}
	if len(preferred) == 0 {
		return decision{}
	}
	hold := func(format string, args ...any) decision {
		return decision{Action: actionWait, Reason: leader.Name + " remains the leader " + fmt.Sprintf(format, args...)}
	}
	eligible := b.eligible(&o, preferred, b.Timers.TargetReady)
	if len(eligible) == 0 && leader.Priority == 0 {
		eligible = b.eligible(&o, preferred, 0)
	}
	switch {
	case o.Pinned == o.Leader:
		return hold("for %s after move-leader", b.Timers.Pin)
	case len(eligible) > 0:
		return b.transfer(&o, leader, slices.MaxFunc(eligible, byPriority))
	case slices.ContainsFunc(preferred, func(m observedMember) bool { return b.backingOff(m.ID, o.Now) }):
		return hold("for now, because a recent transfer to a voter with a higher priority (%s) failed or did not last", names(preferred))
	case !slices.ContainsFunc(preferred, func(m observedMember) bool { return !m.Impaired }):
		return hold("because the voters with a higher priority (%s) have recently been slow", names(preferred))
	}
	return hold("until a voter with a higher priority (%s) is healthy and up to date", names(preferred))
}

// eligible returns the members that have been ready for d and may be tried now.
func (b *balancer) eligible(o *observation, members []observedMember, d time.Duration) []observedMember {
	return filter(members, func(m observedMember) bool { return b.ready.lasted(m.ID, o.Now, d) && !b.backingOff(m.ID, o.Now) })
}

func (b *balancer) backingOff(id member.ID, now time.Time) bool {
	last, tried := b.attempts[id]
	return tried && now.Sub(last.at) < last.backoff
}

// transfer records an attempt. The backoff doubles up to timers.Pin, and is forgotten after twice
// that time without an attempt.
func (b *balancer) transfer(o *observation, leader, to observedMember) decision {
	backoff := b.Timers.TargetReady
	if leader.Priority == 0 {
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
		Action: actionTransfer, Member: to.ID,
		Reason: fmt.Sprintf("transferred leadership from %s (priority %d) to %s (priority %d)", leader.Name, leader.Priority, to.Name, to.Priority),
	}
}
