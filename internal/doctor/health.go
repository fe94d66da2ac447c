package doctor

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/dustin/go-humanize/english"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/internal/health"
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

// impairment describes the voter with the most severe symptom that degrades the cluster.
func (c *Cluster) impairment() (text string, found bool) {
	for _, row := range c.rows(nil) {
		for _, m := range c.withProblem(row.Code) {
			if row.Effect >= health.Degrades && !m.GetIsLearner() {
				return m.Label() + ": " + m.problem(row.Code).Text, true
			}
		}
	}
	if lagging := c.laggingVoters(); len(lagging) > 0 {
		return lagging[0].Label() + ": it is not caught up, because a linearizable read takes over " + rolling.ReadTimeout.String(), true
	}
	return "", false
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

// Verdict is the overall state of a cluster. Its values are part of the output of "kvctl status".
type Verdict string

// The verdicts.
const (
	Healthy         Verdict = "healthy"
	Degraded        Verdict = "degraded"
	Unknown         Verdict = "unknown"
	NoQuorum        Verdict = "no-quorum"
	NoLeader        Verdict = "no-leader"
	WritesFail      Verdict = "writes-fail"
	WritesRefused   Verdict = "writes-refused"
	DataDiffers     Verdict = "data-differs"
	SeveralClusters Verdict = "several-clusters"
)

// Headline returns the words that begin the sentence for a verdict. Scripts match them, so they must not change.
func (v Verdict) Headline() string {
	if v == Healthy {
		return string(v)
	}
	return strings.ToUpper(strings.ReplaceAll(string(v), "-", " "))
}

// Health returns the verdict as a sentence.
func (c *Cluster) Health() string {
	verdict, detail := c.Judge()
	return verdict.Headline() + detail
}

// Judge returns the verdict on the cluster, and the text that follows its headline.
//
// The cluster is not healthy while "kvctl member may-stop" would deny a voter its stop, unless the reason is a
// restart. Members report the reasons that a client cannot observe as problems.
func (c *Cluster) Judge() (verdict Verdict, detail string) {
	all, up := c.voters()
	ahead, behind, diverged := c.diverged()
	disconnected := c.Disconnected()
	impairment, isImpaired := c.impairment()
	verdict, detail = c.judgeQuorum()
	switch {
	case len(c.Outsiders) > 0:
		return SeveralClusters, fmt.Sprintf(": %s %s", c.Outsiders[0].Endpoint, c.Outsiders[0].Why)
	case slices.ContainsFunc(c.Members, (*Member).reportsSplitBrain):
		return SeveralClusters, ": a recovered host and its former cluster both accept writes (split brain)"
	case verdict != Healthy:
		return verdict, detail
	case len(c.Alarms) > 0, c.AlarmsErr != nil && len(c.Leader().alarms()) > 0:
		return WritesRefused, " by an alarm: " + c.votersUp()
	case diverged:
		return DataDiffers, fmt.Sprintf(" between %s and %s", ahead.Label(), behind.Label())
	case up == all && len(disconnected) > 0:
		detail = fmt.Sprintf(": %s and %s cannot reach each other", disconnected[0][0].Label(), disconnected[0][1].Label())
		if len(c.blockedVoters()) > 0 {
			detail += fmt.Sprintf("; %s; %s", c.capacity(), c.tolerance())
		}
		return Degraded, detail
	case isImpaired:
		return Degraded, fmt.Sprintf(": %s; %s; %s", c.capacity(), c.tolerance(), impairment)
	case up < all:
		return Degraded, fmt.Sprintf(": %s; %s", c.capacity(), c.tolerance())
	case len(c.leaderlessVoters()) > 0:
		return Degraded, fmt.Sprintf(": %s, but %s has no leader", c.votersUp(), c.leaderlessVoters()[0].Label())
	}
	return Healthy, fmt.Sprintf(": %s; %s", c.votersUp(), c.tolerance())
}

// judgeQuorum is the part of Judge that asks only whether a leader commits entries.
func (c *Cluster) judgeQuorum() (verdict Verdict, detail string) {
	all, up := c.voters()
	impairment, _ := c.impairment()
	switch leader := c.Leader(); {
	case c.obscured:
		return Unknown, ": " + c.describeObscured() + "; " + c.accessRemedy().String()
	case c.quorumUnknown():
		return Unknown, ": " + c.describeUnknownQuorum() + "; run this command on another member's host"
	case up < quorum.Size(all):
		return NoQuorum, fmt.Sprintf(": %s, but quorum requires %d%s", c.votersUp(), quorum.Size(all), partitionCaveat(c.Members))
	case c.losingQuorum():
		return Degraded, ": writes still succeed, but the cluster is about to lose quorum; " + impairment
	case c.quorumMargin() < 0:
		return NoQuorum, fmt.Sprintf(": %s, but quorum requires %d; %s", c.capacity(), quorum.Size(all), impairment)
	case leader == nil:
		return NoLeader, ": " + c.votersUp() + partitionCaveat(c.Members)
	case leader.Problems().Has(health.CommitStalled):
		return WritesFail, ": " + impairment
	case c.logUnresponsive() && len(c.blockedVoters()) == 0:
		return WritesFail, ": a request through the Raft log got no response"
	}
	return Healthy, ""
}

// HasQuorum reports whether the survey has shown a quorum that commits entries. A verdict such as SeveralClusters
// does not tell.
func (c *Cluster) HasQuorum() bool {
	verdict, _ := c.judgeQuorum()
	return verdict == Healthy || verdict == Degraded || c.obscured
}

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
