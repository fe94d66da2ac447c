package doctor

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/dustin/go-humanize/english"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/internal/cluster/quorum"
	"kvd/internal/doctor/symptom"
)

// notApplying is a symptom that only the survey observes. The survey also detects
// symptom.NotReceiving itself, so both symptoms are found even on etcd members, which report none.
const notApplying symptom.Kind = "not-applying"

// Symptoms returns the symptoms of a member that is up: those that it reports, and the one that the
// survey observed.
func (m *Member) Symptoms() (all symptom.List) {
	if m.stall.Kind != "" {
		all = append(all, m.stall)
	}
	for _, text := range m.Status.GetErrors() {
		if s, ok := symptom.ParseStatusError(text); ok && s.Kind != m.stall.Kind {
			all = append(all, s)
		}
	}
	return all
}

// symptom returns the member's symptom of the given kind.
func (m *Member) symptom(kind symptom.Kind) (symptom.Symptom, bool) {
	return m.Symptoms().Find(func(k symptom.Kind) bool { return k == kind })
}

// writeBlocker returns the symptom that keeps a member from writing.
func (m *Member) writeBlocker() (symptom.Symptom, bool) {
	return m.Symptoms().Find(func(k symptom.Kind) bool { return k.BlocksWrites() || k == notApplying })
}

// CanWrite reports whether the member responds and takes part in writes, even if slowly.
func (m *Member) CanWrite() bool {
	_, blocked := m.writeBlocker()
	return m.Up() && !blocked
}

// writers returns how many voters can write.
func (c *Cluster) writers() int {
	return len(c.filter((*Member).isWriter))
}

func (m *Member) isWriter() bool { return !m.GetIsLearner() && m.CanWrite() }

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
	return max(c.connectedWriters()-quorum.Size(all), 0)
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
		symptom.NotReceiving, notApplying, symptom.WALOutlier, symptom.DiskSpaceLow, symptom.InodesLow,
	} {
		for _, m := range c.Members {
			if s, found := m.symptom(kind); found && !m.GetIsLearner() {
				return m.Label() + ": " + s.Text
			}
		}
	}
	return ""
}

// logUnresponsive reports whether the survey's request through the Raft log got no response.
func (c *Cluster) logUnresponsive() bool { return IsTimeout(c.AlarmsErr) }

// IsTimeout reports whether a request has timed out, at the client or at the member.
func IsTimeout(err error) bool {
	return slices.ContainsFunc([]error{
		context.DeadlineExceeded, rpctypes.ErrTimeout, rpctypes.ErrTimeoutDueToLeaderFail, rpctypes.ErrTimeoutDueToConnectionLost,
	}, func(timeout error) bool { return errors.Is(err, timeout) })
}
