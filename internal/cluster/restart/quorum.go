package restart

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"kvd/internal/cluster/survey"
	"kvd/internal/health"
	"kvd/internal/replica/rolling"
	"kvd/internal/state/member"
	"kvd/internal/state/quorum"
)

const (
	// minUptime is how long a member must have been connected to count toward quorum. It excludes a
	// member whose new release crashes right after startup.
	minUptime = 5 * time.Second
	// quorumLost is how long a member must have been without a leader before it concludes that
	// there is no quorum to protect. An election takes far less.
	quorumLost = 30 * time.Second
	// blockingLatency is the WAL latency at which the barrier of a survey times out, because it can wait for two writes.
	blockingLatency = time.Second
)

// attempt holds the options of one attempt to get permission to stop.
type attempt struct {
	skipCheck bool
	// needsQuorum makes a member of a cluster that tolerates a failure keep waiting even if it has
	// lost quorum. It is set for a restart, which may be unattended. A cluster without quorum
	// recovers when a partition heals, but not if its members have meanwhile restarted into a
	// release that fails to start.
	needsQuorum bool
	// isRepair lets a member without a leader stop although another holds the lock. That member may be unable to
	// return before the repair, as when the CA keys are lost.
	isRepair bool
}

// acquire makes one attempt to get permission to stop.
//
// A zero wait means that the member may stop. The note is set if it need not wait for the quorum of
// the others, and says why. If it has taken the lock, c.intent is set. The caller must hold
// c.deciding, and must clear c.intent afterward.
func (c *Coordinator) acquire(ctx context.Context, a attempt) (note string, wait rolling.Wait) {
	s := c.Surveyor.Confirm(ctx)
	note = c.exemption(s, a)
	// Without quorum or with an alarm, no lock can be taken. The only voter needs none.
	self, _ := s.Members.Find(s.Self)
	cannotLock := !s.Confirmed || (self.Learner && s.Alarms > 0) || c.isFullPair(s)
	isOnlyVoter := len(s.Members.Voters()) == 1
	isLockless := note != "" && (cannotLock || isOnlyVoter)
	if !isLockless {
		wait = c.obstacle(ctx, s, a)
	}
	if wait.Reason == "" && !a.skipCheck {
		wait = c.check(ctx)
	}
	if wait.Reason != "" || isLockless {
		return note, wait
	}
	if wait = c.takeLock(ctx, s); wait.Reason != "" {
		return "", wait
	}
	// Announce the intent before asking the others. If two members get here at the same time, at
	// least one sees the other's intent, even if the lock has expired or was revoked.
	c.setIntent(true)
	s = c.Surveyor.Confirm(ctx)
	wait = c.obstacle(ctx, s, a)
	c.setIntent(wait.Reason == "")
	return c.exemption(s, a), wait
}

// isFullPair reports whether a cluster that was built with two voters has run out of space, and has no other
// problem. It accepts no writes anyway, and needs a restart to apply a higher quota.
func (c *Coordinator) isFullPair(s survey.Cluster) bool {
	isFull := s.Alarms > 0 && len(s.Corrupt) == 0
	return isFull && len(s.Members.Voters()) == 2 && len(s.Removed) == 0 && !c.IsDisputed()
}

func (c *Coordinator) setIntent(intent bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.intent = intent
}

// exemption returns the reason why waiting for the quorum of the others would not help, or "" if the
// member must wait for it.
func (c *Coordinator) exemption(s survey.Cluster, a attempt) string {
	c.mu.Lock()
	leaderless := time.Since(c.lastLeader)
	c.mu.Unlock()
	self, _ := s.Members.Find(s.Self)
	size := len(s.Members.Voters())
	if s.Vacancy().Phase == survey.Open {
		size++ // The cluster is only briefly smaller.
	}
	// The holder's return may bring the quorum back. Its lock cannot expire without a leader.
	awaitsHolder := !a.isRepair && c.waitForLock().Reason != "" && leaderless >= quorumLost && leaderless < lockTTL
	switch {
	case !s.Confirmed && (a.needsQuorum || awaitsHolder) && size > 2:
		return ""
	case !s.Confirmed && leaderless >= quorumLost:
		return fmt.Sprintf("this member has had no leader for over %s, so it is not part of a quorum", quorumLost)
	case !s.Confirmed && c.Surveyor.Replica.Status().Condition.WAL.Hung >= quorumLost:
		return fmt.Sprintf("this member's WAL has been hanging for over %s, so it is not part of a quorum", quorumLost)
	case !s.Confirmed: // the member list may be out of date
		return ""
	case self.Learner:
		return "a learner does not count toward quorum"
	case size == 1:
		return "this is the only voter, so the cluster is unavailable until it is back"
	case size == 2:
		return "a cluster of two voters needs both, so it is unavailable until this one is back"
	}
	return ""
}

// obstacle returns the condition that prevents the member from stopping, if any.
func (c *Coordinator) obstacle(ctx context.Context, s survey.Cluster, a attempt) rolling.Wait {
	_, awaited := c.membershipObstacle(s)
	switch locked := c.waitForLock(); {
	case !s.Confirmed:
		return rolling.Wait{Reason: rolling.ForQuorum, Detail: "a leader"}
	case s.Alarms > 0 && !c.IsDisputed(): // A split brain is the graver reason.
		return rolling.Wait{Reason: rolling.ForAlarm, Detail: fmt.Sprintf("the alarm %s to be cleared", s.FirstAlarm)}
	case awaited != "":
		return rolling.Wait{Reason: rolling.ForQuorum, Detail: awaited}
	case locked.Reason != "":
		return locked
	}
	isExempt := c.exemption(s, a) != ""
	if self, _ := s.Members.Find(s.Self); isExempt && (self.Learner || len(s.Members.Voters()) == 1) {
		return rolling.Wait{}
	}
	s = c.Surveyor.Ask(ctx, s)
	switch lost := c.lostAtRestart(s); {
	case len(lost) > 0 && !a.skipCheck:
		return rolling.Wait{Reason: rolling.ForQuorum, Detail: "new peer connections with " + lost.Labels() +
			` to succeed, because this member may not return (see "kvctl doctor"; --skip-check overrides this)`}
	case isExempt:
		return rolling.Wait{}
	}
	return waitForQuorum(s, time.Now())
}

// lostAtRestart returns the voters to which this member is connected, but could not connect again.
func (c *Coordinator) lostAtRestart(s survey.Cluster) survey.Members {
	self, _ := s.Members.Find(s.Self)
	if !member.SameURLs(self.PeerURLs, c.PeerURLs) { // After "member update", only the restart opens the new port.
		return nil
	}
	fails := func(from, to survey.Member) bool { return slices.Contains(from.RestartState.DialsFail, uint64(to.ID)) }
	return s.Members.Voters().Where(func(m survey.Member) bool { return fails(self, m) || fails(m, self) })
}

// membershipObstacle returns what the member waits for even if all members are up and connected, or "". A client
// cannot observe these obstacles, so Problems reports them with the returned code.
func (c *Coordinator) membershipObstacle(s survey.Cluster) (code health.Code, awaited string) {
	self, _ := s.Members.Find(s.Self)
	joining := s.Members.Where(func(m survey.Member) bool { return m.Learner && !m.Started() })
	switch vacancy := s.Vacancy(); {
	case c.IsDisputed():
		return health.RestartBlocked, `the split brain to be resolved, because this member would not start again (see "kvctl doctor")`
	case self.Learner:
	case vacancy.Phase == survey.Open:
		return health.VoterMissing, vacancy.String()
	// The learner may replace a voter whose removal has left no record, as that by "kvctl member remove".
	case len(s.Members.Voters()) == 2 && len(joining) > 0 && len(s.Removed) > 0:
		return health.RestartBlocked, fmt.Sprintf(`the learner at %s to join (if it will not, run "kvctl member remove %s")`,
			strings.Join(joining[0].PeerURLs, ","), joining[0].ID)
	}
	return "", ""
}

// Problems reports an obstacle for which MayStop would deny its permission, and which no other symptom implies.
// It does no I/O.
func (c *Coordinator) Problems() health.Problems {
	if !c.Serving() { // It may be replaying old membership changes.
		return nil
	}
	code, awaited := c.membershipObstacle(c.Surveyor.View())
	if wal := c.Surveyor.Replica.Status().Condition.WAL; awaited == "" && wal.Slow && wal.Latency >= blockingLatency {
		code = health.RestartBlocked
		awaited = fmt.Sprintf("a slow disk: WAL writes take %s", wal.Latency.Round(time.Millisecond))
	}
	if awaited == "" {
		return nil
	}
	return health.Problems{health.New(code, "awaited", awaited)}
}

// waitForQuorum returns a non-zero Wait unless the other voters have quorum without this member.
func waitForQuorum(s survey.Cluster, now time.Time) rolling.Wait {
	var available survey.Members
	var missing []string
	for _, m := range s.Members.Voters().Without(s.Self) {
		switch {
		case !m.Ready:
			missing = append(missing, m.Label()+" "+stateOf(m).Unavailable)
		case now.Sub(m.ConnectedSince) < minUptime:
			missing = append(missing, m.Label()+" has just connected")
		default:
			available = append(available, m)
		}
	}
	voters := len(s.Members.Voters())
	if quorum.CanElect(voters, available, survey.Linked) {
		return rolling.Wait{}
	}
	if len(available) >= quorum.Size(voters) {
		missing = []string{"the other voters are not connected to each other"}
	}
	return rolling.Wait{Reason: rolling.ForQuorum, Detail: "quorum without this member: " + strings.Join(missing, ", ")}
}

// stateOf returns the state of a member that has been asked.
func stateOf(m survey.Member) rolling.Member {
	if !m.IsUp() {
		return rolling.Member{Unavailable: "does not respond"}
	}
	return m.RestartState
}

// Members returns the state of every member.
func (c *Coordinator) Members(ctx context.Context) (states []rolling.Member) {
	s := c.Surveyor.Ask(ctx, c.Surveyor.View())
	for _, m := range s.Members {
		state := stateOf(m)
		state.ID = uint64(m.ID)
		state.Name = m.Label()
		state.Leader = m.ID == s.Leader
		state.AbsentRoles = nil // They are only for other members.
		states = append(states, state)
	}
	return states
}

// State returns the state of this member, after a barrier.
func (c *Coordinator) State(ctx context.Context) rolling.Member {
	s := rolling.Member{ID: uint64(c.Surveyor.Self), Process: c.process, Supervised: c.Supervised, Unavailable: c.unavailable(ctx)}
	_, s.CannotWrite = c.writeBlocker()
	if c.Role != nil {
		s.Role = c.Role()
	}
	s.AbsentRoles = map[uint64]*rolling.Role{}
	for _, m := range c.Surveyor.View().Members.Without(c.Surveyor.Self) {
		if c.DialsFail != nil && c.DialsFail(m.ID) {
			s.DialsFail = append(s.DialsFail, uint64(m.ID))
		}
		if m.IsUp() {
			s.Connected = append(s.Connected, uint64(m.ID))
		} else if m.RoleKnown {
			s.AbsentRoles[uint64(m.ID)] = m.Role
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	s.Pending = c.pending
	s.Wait = c.wait
	s.Note = c.note
	return s
}

// unavailable returns the reason why this member does not count toward quorum, or "" if it counts.
func (c *Coordinator) unavailable(ctx context.Context) string {
	c.mu.Lock()
	stopping := c.intent || c.leavingLocked() || time.Now().Before(c.stopUntil)
	c.mu.Unlock()
	blocker, blocked := c.writeBlocker()
	switch {
	case stopping:
		return "is about to stop"
	case !c.Serving():
		return "is starting"
	case blocked: // a barrier would not detect this while all committed entries are applied
		return "cannot write (" + string(blocker.Code) + ")"
	case !c.Surveyor.Confirm(ctx).Confirmed:
		return rolling.NotCaughtUp
	}
	return ""
}

// writeBlocker returns the symptom that keeps this member from writing.
func (c *Coordinator) writeBlocker() (health.Problem, bool) {
	return c.Surveyor.Replica.Status().Condition.Problems().Find(health.Code.BlocksWrites)
}
