package daemon

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"time"

	"kvd/internal/autopilot"
	"kvd/internal/member"
	"kvd/internal/peer"
	"kvd/internal/replica"
)

// cluster is this member's view of the cluster's members and of its connections to them.
type cluster struct {
	self      member.ID
	replica   *replica.Replica
	transport *peer.Transport
	peers     restartPeers
	pilot     *autopilot.Pilot
	logger    *slog.Logger
}

// countUp returns the number of connected members, including this one, and the total number of
// members.
func (c *cluster) countUp() (up, members int) {
	all := c.replica.View().Members.Members()
	for _, other := range all {
		if other.ID == c.self || !c.transport.ActiveSince(other.ID).IsZero() {
			up++
		}
	}
	return up, len(all)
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
	if it, ok := c.replica.View().Members.Member(id); ok && it.Name != "" {
		return it.Name
	}
	return id.String()
}

// otherVoters returns all voters except this member.
func (c *cluster) otherVoters() (all []member.ID) {
	for _, other := range c.replica.View().Members.Members() {
		if !other.Learner && other.ID != c.self {
			all = append(all, other.ID)
		}
	}
	return all
}

// preferred returns the connected member with the highest priority, or 0 if none is connected. Among
// equals, it returns the member that has been connected the longest.
func (c *cluster) preferred(members []member.ID) (best member.ID) {
	var since time.Time
	for _, id := range members {
		active := c.transport.ActiveSince(id)
		if !active.IsZero() && (best == 0 || cmp.Or(cmp.Compare(c.pilot.Priority(best), c.pilot.Priority(id)), active.Compare(since)) < 0) {
			best, since = id, active
		}
	}
	return best
}

// transferLeadership makes another voter the leader before this member stops, so that clients do
// not have to wait for an election. It calls progress before it starts the transfer.
func (c *cluster) transferLeadership(ctx context.Context, progress func(string)) {
	if !c.replica.Status().Leading() {
		return
	}
	voters := c.otherVoters()
	if len(voters) == 0 {
		return
	}
	to := c.successor(ctx, voters)
	if to == 0 {
		c.logger.Warn("no other voter is connected; stopping without transferring leadership")
		return
	}
	progress("stopping: transferring leadership to " + to.String())
	began := time.Now()
	err := c.replica.Transfer(ctx, to)
	switch {
	case err == nil:
		c.logger.Info("transferred leadership", "to", to.String(), "took", time.Since(began))
	case errors.Is(err, context.Canceled):
	default:
		c.logger.Warn("failed to transfer leadership", "to", to.String(), "error", err)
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
