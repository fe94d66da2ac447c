package doctor

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/dustin/go-humanize/english"

	"kvd/internal/health/remedy"
	"kvd/internal/state/quorum"
)

// This file distinguishes members that are down from "obscured" members, which may be running
// although this client cannot query them.

// markObscured marks the members that do not respond but may be running. The whole cluster is
// obscured if a request through the Raft log has succeeded, although the members that respond are
// not a quorum or do not include the leader.
func (c *Cluster) markObscured() {
	all, up := c.voters()
	leader := reportedLeader(c.Members)
	looksUnavailable := up < all && (up < quorum.Size(all) || c.Leader() == nil)
	writeSucceeded := !c.passive && c.AlarmsErr == nil
	c.obscured = looksUnavailable && writeSucceeded && leader != 0
	for _, m := range c.Members {
		m.obscured = m.GetName() != "" && c.onlyPeersReach(m)
	}
	leaderIsDown := slices.ContainsFunc(c.Members, func(m *Member) bool { return !m.Up() && !m.obscured && m.GetID() == leader })
	if c.obscured && (leaderIsDown || up+len(c.obscuredVoters()) < quorum.Size(all)) {
		// The request succeeded, so more members are running than the reported peer connections
		// show. Any member that does not respond may therefore be running.
		for _, m := range c.Members {
			m.obscured = m.GetName() != "" && !m.Up()
		}
	}
}

// reportedLeader returns the ID of the leader according to the first member that knows one, or 0.
func reportedLeader(members []*Member) uint64 {
	for _, m := range members {
		if leader := m.Status.GetLeader(); leader != 0 {
			return leader
		}
	}
	return 0
}

// onlyPeersReach reports whether a member does not respond to this client, although another member is
// connected to it.
func (c *Cluster) onlyPeersReach(m *Member) bool {
	return !m.Up() && !errors.As(m.Err, new(cannotWriteError)) && slices.ContainsFunc(c.up(), func(other *Member) bool {
		return other.facts != nil && other.facts.Peers[m.GetID()]
	})
}

// obscuredVoters returns the voters that do not respond but may be running.
func (c *Cluster) obscuredVoters() []*Member {
	return c.filter(func(m *Member) bool { return m.obscured && !m.GetIsLearner() })
}

// quorumUnknown reports whether the survey cannot tell if the cluster has quorum. That is the case
// if no request has proved a quorum, and the answer depends on obscured voters or on an obscured
// leader. A host with a wrong MTU, or one that is cut off from the leader, sees this while the
// others are healthy.
func (c *Cluster) quorumUnknown() bool {
	margin := c.quorumMargin()
	obscured := c.obscuredVoters()
	isLeader := func(m *Member) bool { return m.GetID() == reportedLeader(c.Members) }
	leaderIsObscured := c.Leader() == nil && slices.ContainsFunc(obscured, isLeader)
	return !c.obscured && margin+len(obscured) >= 0 && (margin < 0 || leaderIsObscured)
}

// describeUnknownQuorum explains why quorumUnknown is true.
func (c *Cluster) describeUnknownQuorum() string {
	return "requests fail here, but the cluster may have quorum: " +
		"some members are connected but cannot be queried from here (" + Names(c.obscuredVoters()) + ")"
}

// describeObscured says which voters of an obscured cluster cannot be queried.
func (c *Cluster) describeObscured() string {
	all, up := c.voters()
	text := fmt.Sprintf("the cluster has quorum, but only %d of %d voters can be queried from here", up, all)
	if c.Leader() == nil {
		text += ", and the leader " + c.NameOf(reportedLeader(c.Members)) + " is not among them"
	}
	if down := c.filter(func(m *Member) bool { return !m.GetIsLearner() && !m.Up() && !m.obscured }); len(down) > 0 {
		text += fmt.Sprintf("; %s %s down", Names(down), english.PluralWord(len(down), "is", "are"))
	}
	return text
}

// partitionCaveat returns a caveat to append to a report of lost quorum or a missing leader,
// because a host cannot tell whether the others have failed or it is partitioned from them. It
// returns "" if all missing voters refused the connection or are connected to a member, which shows
// that their hosts are reachable.
func partitionCaveat(members []*Member) string {
	mayBeRunning := func(m *Member) bool {
		return !m.Up() && !m.obscured && !m.GetIsLearner() && m.GetName() != "" && !Refused.In(m.Err.Error())
	}
	if slices.ContainsFunc(members, mayBeRunning) {
		return "; if the other hosts are running, check there whether only this host is partitioned"
	}
	return ""
}

// accessRemedy tells the user how to reach the obscured members.
func (c *Cluster) accessRemedy() remedy.Remedy {
	const network = "check that the client URLs are reachable from this host (firewall, listen-client-urls)"
	if slices.ContainsFunc(c.Members, func(m *Member) bool { return m.obscured && IsPermission(m.Err) }) {
		return logIn()
	}
	if slices.ContainsFunc(c.Members, func(m *Member) bool { return m.obscured && unresolvedHost(m.Err) != "" }) {
		return resolve()
	}
	needsTLS := func(m *Member) bool { return m.obscured && m.usesTLS() && !isNetworkError(m.Err) }
	if slices.ContainsFunc(c.Members, needsTLS) && !slices.ContainsFunc(c.up(), (*Member).usesTLS) {
		return remedy.New("the other members use TLS, so pass --cacert, --cert and --key with --endpoints set to an https:// client URL, ",
			"and ", network)
	}
	if slices.ContainsFunc(c.Members, func(m *Member) bool { return m.obscured && errors.Is(m.Err, context.DeadlineExceeded) }) {
		return remedy.New("a starting member is silent until it has caught up; otherwise, ", network,
			"; a frozen process, packet loss or a wrong MTU has the same effect")
	}
	return remedy.New(network)
}

func (m *Member) usesTLS() bool { return strings.HasPrefix(m.Endpoint, "https://") }

func isCertificateError(err error) bool {
	return isTLSAlert(err) || errors.As(err, new(*tls.CertificateVerificationError))
}
