package daemon

import (
	"context"
	"errors"
	"log/slog"
	"path/filepath"
	"sync"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/bootstrap"
	"kvd/internal/cluster/autopilot"
	"kvd/internal/cluster/survey"
	"kvd/internal/replica"
	"kvd/internal/replica/peer"
	"kvd/internal/replica/rolling"
	"kvd/internal/state/member"
)

// cluster is this member's view of the cluster's members and of its connections to them.
type cluster struct {
	self      member.ID
	replica   *replica.Replica
	transport *peer.Transport
	surveyor  *survey.Surveyor
	pilot     *autopilot.Pilot
	logger    *slog.Logger
}

// countUp returns the number of connected members, including this one, and the total number of
// members.
func (c *cluster) countUp() (up, members int) {
	all := c.surveyor.View().Members
	return len(all.Where(survey.Member.IsUp)), len(all)
}

// role describes this member's Raft role for the status line.
func (c *cluster) role(s replica.Status) string {
	self, _ := c.replica.View().Members.Member(c.self)
	switch {
	case s.Leading():
		return "leader"
	case s.Leader == 0:
		return "no leader"
	case c.pilot.IsSpare():
		return "spare, learner of " + c.nameOf(member.ID(s.Leader))
	case self.Learner:
		return "learner of " + c.nameOf(member.ID(s.Leader))
	}
	return "follower of " + c.nameOf(member.ID(s.Leader))
}

// nameOf returns a member's name, or its ID if it has not published a name yet.
func (c *cluster) nameOf(id member.ID) string {
	m, _ := c.surveyor.View().Members.Find(id)
	return m.Label()
}

// otherVoters returns all voters except this member.
func (c *cluster) otherVoters() []member.ID {
	return c.surveyor.View().Members.Voters().Without(c.self).IDs()
}

// These limit the wait for the other members to report their states: the first during a shutdown, and
// the second during a membership change.
const (
	successorStateTimeout  = 500 * time.Millisecond
	membershipStateTimeout = 2 * time.Second
)

// successor returns the connected voter that should become the next leader, or 0 if there is none. Any
// of them is better than an election. It prefers a voter that is available.
func (c *cluster) successor(ctx context.Context) member.ID {
	ctx, cancel := context.WithTimeout(ctx, successorStateTimeout)
	defer cancel()
	others := c.surveyor.Ask(ctx, c.surveyor.View()).Members.Without(c.self)
	candidates := others.Voters().Where(func(m survey.Member) bool { return !m.ConnectedSince.IsZero() })
	if ready := candidates.Where(survey.Member.IsReady); len(ready) > 0 {
		candidates = ready
	}
	return others.Where(survey.Member.IsUp).Successor(candidates).ID
}

// unwritableVoters returns the other voters that are connected but either report that they cannot
// write or fail to complete a linearizable read. The latter happens to a member that receives
// heartbeats but no entries.
func (c *cluster) unwritableVoters(ctx context.Context) []member.ID {
	ctx, cancel := context.WithTimeout(ctx, membershipStateTimeout)
	defer cancel()
	return c.surveyor.Ask(ctx, c.surveyor.View()).Members.Voters().Without(c.self).Where(func(m survey.Member) bool {
		state := m.RestartState
		return state.CannotWrite || state.Unavailable == rolling.NotCaughtUp || errors.Is(m.Err, context.DeadlineExceeded)
	}).IDs()
}

// transferLeadership makes another voter the leader before this member stops, so that clients do
// not have to wait for an election. It calls progress before it starts the transfer.
func (c *cluster) transferLeadership(ctx context.Context, electionTimeout time.Duration, progress func(string)) {
	before := c.replica.Status()
	if !before.Leading() {
		return
	}
	if len(c.otherVoters()) == 0 {
		return
	}
	to := c.successor(ctx)
	if to == 0 {
		c.logger.Warn("no other voter is connected; stopping without transferring leadership")
		return
	}
	progress("stopping: transferring leadership to " + to.String())
	began := time.Now()
	ctx, cancel := context.WithCancel(ctx)
	var watching sync.WaitGroup
	watching.Go(func() {
		awaitStepDown(ctx, c.replica.Status, before.Term, electionTimeout)
		cancel()
	})
	err := c.replica.Transfer(ctx, to)
	cancel()
	watching.Wait()
	switch {
	case err == nil, member.ID(c.replica.Status().Leader) == to:
		c.logger.Info("transferred leadership", "to", to.String(), "took", time.Since(began))
	case errors.Is(err, context.Canceled):
		c.logger.Info("no longer the leader; stopping without waiting for the leadership transfer", "to", to.String())
	default:
		c.logger.Warn("failed to transfer leadership", "to", to.String(), "error", err)
	}
}

// awaitStepDown returns when the leader of the given term has nothing left to transfer, or ctx is done.
//
// A leader whose followers have stopped too steps down within its term. If it kept serving, it would cancel
// the watches that require a leader, whereas clients resume the watches of a member that stops.
//
// A later term without a leader is an election, which every successful transfer passes through. The candidate
// may need this member's vote, so the wait continues for one election timeout. Watches survive at least two.
func awaitStepDown(ctx context.Context, status func() replica.Status, term uint64, electionTimeout time.Duration) {
	lastLed := time.Now()
	for now := range clock.Every(ctx, electionTimeout/10) {
		s := status()
		if s.Leading() {
			lastLed = now
			continue
		}
		electing := s.Leader == 0 && s.Term > term
		if !electing || now.Sub(lastLed) > electionTimeout {
			return
		}
	}
}

// waitForSuccessor reports whether a removed member must keep running for a while.
//
// This matters when the removal leaves a single voter. That voter cannot continue on its own until
// it knows that the removal is committed. It learns that either from the leader, or by becoming the
// leader with this member's vote. So if this member is still the leader, it transfers leadership to
// the remaining voter. Otherwise it stays until that voter has applied the removal, because a voter
// that crashed just before applying it needs this member's vote.
func (c *cluster) waitForSuccessor(ctx context.Context) bool {
	voters := c.otherVoters()
	if len(voters) != 1 {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, removalGrace)
	defer cancel()
	if !c.replica.Status().Leading() {
		last, _ := c.replica.View().Members.Member(voters[0])
		removed, err := c.transport.Client().HasRemoved(ctx, last.PeerURLs, c.self)
		return err != nil || !removed
	}
	if err := c.replica.Transfer(ctx, voters[0]); err != nil {
		c.logger.Warn("this member was removed, but the only remaining voter has not taken over leadership; waiting for it",
			"remote-peer-id", voters[0].String(), "at-most", successorTimeout, "error", err)
		return true
	}
	c.logger.Info("transferred leadership", "to", voters[0].String())
	return true
}

// confirmQuorum completes a linearizable read, after which this member has applied every change of
// the membership that its cluster has committed.
func (c *cluster) confirmQuorum(ctx context.Context) error {
	if c.replica.Status().Leader == 0 {
		return errors.New("there is no leader")
	}
	ctx, cancel := context.WithTimeout(ctx, sideTimeout)
	defer cancel()
	return c.replica.Barrier(ctx)
}

// newPilot creates the pilot of a member. The maintenance manager need not exist yet, because the
// pilot uses it only once the member is serving.
func (m *memberRole) newPilot() *autopilot.Pilot {
	h := m.config.Healing
	// A promoted spare that rejoins as a voter still has spare = true in its configuration.
	note, err := bootstrap.ReadRejoin(m.config.Member.DataDir)
	promotesItself := err == nil && note != nil && note.Member == m.opened.ID && note.Promote
	options := autopilot.Options{
		Autopilot: h.Autopilot,
		DeadAfter: h.DeadAfter,
		Spare:     h.Spare && !promotesItself,
		Priority:  h.LeaderPriority,
	}
	return autopilot.New(options, autopilot.Dependencies{
		Surveyor: m.cluster.surveyor, Replica: m.replica, RolesFile: filepath.Join(m.config.Paths().Own, "roles.json"),
		PinLeader: func(ctx context.Context, to member.Member, leader member.ID) error {
			return m.transport.Client().PinLeader(ctx, to.PeerURLs, leader)
		},
		VerifyCopy:  func(ctx context.Context, id member.ID) (bool, error) { return m.maintenance.VerifyCopy(ctx, id) },
		Undersized:  func() bool { return m.maintenance.Undersized() },
		LacksCAKeys: m.certificates.lacksCAKeys, Notices: m.info.notices, Logger: m.logger,
	})
}
