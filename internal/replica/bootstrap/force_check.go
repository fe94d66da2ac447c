package bootstrap

import (
	"context"
	"fmt"
	"slices"

	"kvd/internal/cluster/survey"
	"kvd/internal/state/member"
)

// liveClusterError means that a member must not force a new cluster, because its cluster still has
// quorum. The other members would exit, and the writes that only they have would be lost.
type liveClusterError struct {
	name, at string // a member that has quorum
}

// Is matches ErrCluster, because a restart with the same options would fail again.
func (e *liveClusterError) Is(kind error) bool { return kind == ErrCluster }

func (e *liveClusterError) Error() string {
	return fmt.Sprintf("force-new-cluster was not applied, because the cluster is alive: %s at %s has quorum; "+
		"remove the option to start this member normally, or stop the other members to discard their data; "+
		"to run a copy of this data as a separate cluster, give it its own initial-cluster and initial-advertise-peer-urls", e.name, e.at)
}

// forceCheck decides whether a member may force a new cluster.
type forceCheck struct {
	o       *Options
	self    member.ID
	cluster member.ClusterID
}

// checkQuorumLost returns a liveClusterError if another member of this cluster has quorum.
// Members that do not respond count as lost.
func (c forceCheck) checkQuorumLost(ctx context.Context, all []member.Member) error {
	c.o.Progress("asking the other members whether they have quorum")
	ctx, cancel := context.WithTimeout(ctx, c.o.RequestTimeout)
	defer cancel()
	if live := survey.WithQuorum(ctx, c.o.Peers, c.cluster, survey.MembersOf(all).Without(c.self)); len(live) > 0 {
		return &liveClusterError{live[0].Name, live[0].PeerURLs[0]}
	}
	return nil
}

// isCopy reports whether this process runs on a copy of the member's data: either the process has
// different peer URLs, or another process responds at the member's registered URLs. The other
// members never contact a copy, and PeerView keeps it from contacting them, so it may force a new
// cluster while they run.
func (c forceCheck) isCopy(ctx context.Context, self member.Member) bool {
	if c.o.hasMoved(self) {
		return true
	}
	// This process does not serve its peer port yet, so any response comes from another process.
	r, err := c.o.peerQuery().members(ctx, self.PeerURLs, probeTimeout)
	return err == nil && r.Cluster == c.cluster
}

// PeerView returns the membership that the transport must use in place of v. It differs from v only
// while the state machine has yet to apply the removals of a forced start. Contact with those
// members could disrupt a cluster that is still running.
func (m *Member) PeerView(v member.View) member.View {
	if slices.ContainsFunc(v.Members(), func(other member.Member) bool { return slices.Contains(m.forcedOut, other.ID) }) {
		return m.forcedView
	}
	return v
}

// Forced reports whether Open has removed other members from the cluster.
func (m *Member) Forced() bool { return len(m.forcedOut) > 0 }
