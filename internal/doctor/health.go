package doctor

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/dustin/go-humanize/english"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/internal/health/symptom"
	"kvd/internal/replica/rolling"
	"kvd/internal/state/quorum"
)

// This file determines whether the cluster can write, and how many failures it tolerates.

// writers returns how many voters can write.
func (c *Cluster) writers() int {
	return len(c.filter((*Member).isWriter))
}

// quorumMargin returns how many voters can write beyond a quorum. It is negative without a quorum.
func (c *Cluster) quorumMargin() int {
	all, _ := c.voters()
	return c.writers() - quorum.Size(all)
}

// losingQuorum reports whether too few voters can write, but a request through the Raft log still
// succeeds. A member whose database hangs keeps acknowledging entries until its backlog is full.
func (c *Cluster) losingQuorum() bool {
	all, up := c.voters()
	return c.quorumMargin() < 0 && up >= quorum.Size(all) && c.Leader() != nil && c.AlarmsErr == nil
}

// FailuresTolerated returns how many more voters may fail, whichever they are, before writes can stop.
func (c *Cluster) FailuresTolerated() int {
	all, _ := c.voters()
	for _, stopped := range c.Members { // This is the question of "kvctl member may-stop".
		if !quorum.CanElect(all, c.filter(func(m *Member) bool { return m.isReady() && m != stopped }), linked) {
			return 0
		}
	}
	return max(c.countConnected((*Member).isReady)-quorum.Size(all), 1)
}

// capacity describes how many voters count toward quorum.
func (c *Cluster) capacity() string {
	all, up := c.voters()
	if c.writers() < up {
		return fmt.Sprintf("%d of %s can write", c.writers(), english.Plural(all, "voter", ""))
	}
	return c.votersUp()
}

// votersUp describes how many voters responded.
func (c *Cluster) votersUp() string {
	all, up := c.voters()
	if len(c.obscuredVoters()) > 0 {
		return fmt.Sprintf("%d of %s responded", up, english.Plural(all, "voter", ""))
	}
	return fmt.Sprintf("%d of %s %s up", up, english.Plural(all, "voter", ""), english.PluralWord(up, "is", "are"))
}

// blockedVoters returns the voters that respond but cannot write.
func (c *Cluster) blockedVoters() []*Member {
	return c.filter(func(m *Member) bool { return !m.GetIsLearner() && m.Up() && !m.CanWrite() })
}

// impairment describes the voter with the most severe symptom that degrades the cluster. It returns
// "" if there is none.
func (c *Cluster) impairment() string {
	for _, kind := range []symptom.Kind{
		symptom.WALHung, symptom.DatabaseHung, symptom.ApplyStalled, symptom.CommitStalled,
		symptom.NotReceiving, notApplying, symptom.WALOutlier, symptom.DiskSpaceLow, symptom.InodesLow, symptom.CheckFailed,
		symptom.PeerDialsFail, symptom.WritesLeftBehind, symptom.VoterMissing, symptom.RestartBlocked,
	} {
		for _, m := range c.Members {
			if s, found := m.symptom(kind); found && !m.GetIsLearner() {
				return m.Label() + ": " + s.Text
			}
		}
	}
	if lagging := c.laggingVoters(); len(lagging) > 0 {
		return fmt.Sprintf("%s: it is not caught up, because a linearizable read takes over %s", lagging[0].Label(), rolling.ReadTimeout)
	}
	return ""
}

func (c *Cluster) laggingVoters() []*Member {
	return c.filter(func(m *Member) bool { return m.isWriter() && m.lags })
}

// leaderlessVoters returns the voters that respond but know no leader.
func (c *Cluster) leaderlessVoters() []*Member {
	return c.filter(func(m *Member) bool { return !m.GetIsLearner() && m.Up() && m.Status.GetLeader() == 0 })
}

// logUnresponsive reports whether the survey's request through the Raft log got no response.
func (c *Cluster) logUnresponsive() bool { return IsTimeout(c.AlarmsErr) }

// IsTimeout reports whether a request has timed out, at the client or at the member.
func IsTimeout(err error) bool {
	return slices.ContainsFunc([]error{
		context.DeadlineExceeded, rpctypes.ErrTimeout, rpctypes.ErrTimeoutDueToLeaderFail, rpctypes.ErrTimeoutDueToConnectionLost,
	}, func(timeout error) bool { return errors.Is(err, timeout) })
}

// Health returns a one-line verdict on the cluster. It begins with "healthy", or with the kind of
// failure in capitals. Scripts match the first word, so that word must not change.
//
// The cluster is not healthy while "kvctl member may-stop" would deny a voter its stop, unless the reason is a
// restart. Members report the reasons that a client cannot observe as symptoms.
func (c *Cluster) Health() string {
	all, up := c.voters()
	ahead, behind, diverged := c.diverged()
	disconnected := c.Disconnected()
	margin := c.quorumMargin()
	blocked := c.blockedVoters()
	impairment := c.impairment()
	leader := c.Leader()
	switch {
	case len(c.Outsiders) > 0:
		return fmt.Sprintf("SEVERAL CLUSTERS: %s %s", c.Outsiders[0].Endpoint, c.Outsiders[0].Why)
	case slices.ContainsFunc(c.Members, (*Member).reportsSplitBrain):
		return "SEVERAL CLUSTERS: a recovered host and its former cluster both accept writes (split brain)"
	case c.obscured:
		return "UNKNOWN: " + c.describeObscured() + "; " + c.accessRemedy()
	case c.quorumUnknown():
		return "UNKNOWN: " + c.describeUnknownQuorum() + "; run this command on another member's host"
	case up < quorum.Size(all):
		return fmt.Sprintf("NO QUORUM: %s, but quorum requires %d%s", c.votersUp(), quorum.Size(all), partitionCaveat(c.Members))
	case c.losingQuorum():
		return "DEGRADED: writes still succeed, but the cluster is about to lose quorum; " + impairment
	case margin < 0:
		return fmt.Sprintf("NO QUORUM: %s, but quorum requires %d; %s", c.capacity(), quorum.Size(all), impairment)
	case leader == nil:
		return "NO LEADER: " + c.votersUp() + partitionCaveat(c.Members)
	case leader.Symptoms().Has(symptom.CommitStalled):
		return "WRITES FAIL: " + impairment
	case c.logUnresponsive() && len(blocked) == 0:
		return "WRITES FAIL: a request through the Raft log got no response"
	case len(c.Alarms) > 0, c.AlarmsErr != nil && len(leader.alarms()) > 0:
		return "WRITES REFUSED by an alarm: " + c.votersUp()
	case diverged:
		return fmt.Sprintf("DATA DIFFERS between %s and %s", ahead.Label(), behind.Label())
	case up == all && len(disconnected) > 0:
		text := fmt.Sprintf("DEGRADED: %s and %s cannot reach each other", disconnected[0][0].Label(), disconnected[0][1].Label())
		if len(blocked) > 0 {
			text += fmt.Sprintf("; %s; %s", c.capacity(), c.tolerance())
		}
		return text
	case impairment != "":
		return fmt.Sprintf("DEGRADED: %s; %s; %s", c.capacity(), c.tolerance(), impairment)
	case up < all:
		return fmt.Sprintf("DEGRADED: %s; %s", c.capacity(), c.tolerance())
	case len(c.leaderlessVoters()) > 0:
		return fmt.Sprintf("DEGRADED: %s, but %s has no leader", c.votersUp(), c.leaderlessVoters()[0].Label())
	}
	return fmt.Sprintf("healthy: %s; %s", c.votersUp(), c.tolerance())
}

// Healthy reports whether the verdict of Health is "healthy".
func (c *Cluster) Healthy() bool { return strings.HasPrefix(c.Health(), "healthy") }

// tolerance describes how many more voters can fail before the cluster loses quorum.
func (c *Cluster) tolerance() string {
	all, _ := c.voters()
	switch margin, obscured := c.FailuresTolerated(), c.obscuredVoters(); {
	case len(obscured) > 0:
		return fmt.Sprintf(
			"the other members are connected to %s, which cannot be queried from here, so the fault tolerance is unknown",
			Names(obscured))
	case margin > 0:
		return "the cluster tolerates " + english.Plural(margin, "failure", "")
	case c.writersDisconnected():
		return "one more failure can lose quorum"
	case len(c.laggingVoters()) > 0:
		return "one more failure can stop writes"
	case c.writers() == all:
		return "any failure loses quorum"
	}
	return "one more failure loses quorum"
}
