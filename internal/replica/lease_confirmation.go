package replica

import (
	"slices"
	"time"
)

const (
	// confirmationsPerElection is how many heartbeat rounds a leader with leases starts per election
	// timeout.
	confirmationsPerElection = 4
	// maxUnconfirmed bounds the rounds that wait for a quorum. The oldest is forgotten.
	maxUnconfirmed = 64
)

// confirmation determines how much time a leader may promise to the holder of a lease.
//
// If a quorum has acknowledged a heartbeat, every later leader is elected after that heartbeat was
// sent. Such a leader, whether kvd or etcd, restarts each lease with its TTL plus at least one
// election timeout. A leader therefore promises one TTL from no later than one election timeout
// after it sent that heartbeat. The rule does not depend on when the acknowledgments arrive, or on
// when raft notices the loss of a quorum, so neither a pause nor a leadership transfer can break it.
// It assumes that no member has a shorter election timeout, and that the monotonic clock never stops.
//
// The heartbeats are those of ReadIndex rounds, because only those can be matched with their
// responses. Unlike the rounds of linearizable reads, they overlap and do not wait for the applier.
// The loop owns the confirmation.
type confirmation struct {
	core     *Core
	ids      *IDs
	election time.Duration

	pending   []heartbeatRound // oldest first
	requested time.Time        // when the latest round was started
	sent      time.Time        // when the latest acknowledged round was started
	received  time.Time        // when that round was acknowledged
}

type heartbeatRound struct {
	context readContext
	sent    time.Time
}

// refresh starts a round, unless one was started recently.
func (c *confirmation) refresh(now time.Time) {
	if now.Sub(c.requested) >= c.election/confirmationsPerElection {
		c.start(now)
	}
}

// request starts a round for a call that waits, unless a round is in flight.
func (c *confirmation) request(now time.Time) {
	if len(c.pending) == 0 {
		c.start(now)
	}
}

func (c *confirmation) start(now time.Time) {
	if c.core.SoleVoter() {
		return
	}
	if len(c.pending) == maxUnconfirmed {
		c.pending = slices.Delete(c.pending, 0, 1)
	}
	round := heartbeatRound{newReadContext(c.ids.Next()), now}
	c.pending = append(c.pending, round)
	c.requested = now
	c.core.Read(round.context)
}

// take removes the round with the given context, and all earlier ones. It returns when that round
// was started, or false if the context is unknown.
func (c *confirmation) take(context []byte) (sent time.Time, ok bool) {
	i := slices.IndexFunc(c.pending, func(r heartbeatRound) bool { return string(r.context[:]) == string(context) })
	if i < 0 {
		return time.Time{}, false
	}
	sent = c.pending[i].sent
	c.pending = slices.Delete(c.pending, 0, i+1)
	return sent, true
}

// acknowledged records that a quorum has acknowledged a round. A round that is late because the
// process was paused until resumed does not show that the quorum still responds.
func (c *confirmation) acknowledged(sent, now, resumed time.Time) {
	if sent.Before(resumed) && now.Sub(sent) > c.election {
		return
	}
	c.sent = sent
	c.received = now
}

// current reports whether a quorum has confirmed this leader within the last election timeout.
func (c *confirmation) current(now time.Time) bool {
	return c.core.SoleVoter() || now.Sub(c.received) <= c.election
}

// since reports whether this member is known to have been the leader at or after the given time.
func (c *confirmation) since(t time.Time) bool { return c.core.SoleVoter() || !c.sent.Before(t) }

// promise returns how many seconds of a TTL this leader may promise now, or zero if it must wait for
// a confirmation. The result is less than ttl only if acknowledgments take about an election timeout
// or longer to arrive.
func (c *confirmation) promise(now time.Time, ttl int64) int64 {
	if !c.current(now) {
		return 0
	}
	late := now.Sub(c.sent) - c.election
	if late <= 0 || c.core.SoleVoter() {
		return ttl
	}
	return max(0, ttl-int64((late+time.Second-1)/time.Second))
}

// reset forgets all rounds, because this member is no longer the leader.
func (c *confirmation) reset() {
	*c = confirmation{core: c.core, ids: c.ids, election: c.election}
}
