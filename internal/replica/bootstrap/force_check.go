package bootstrap

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"kvd/internal/replica/peer"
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
	found := make([]error, len(all))
	var asking sync.WaitGroup
	for i, other := range all {
		if other.ID == c.self {
			continue
		}
		asking.Go(func() {
			at := slices.IndexFunc(other.PeerURLs, func(url string) bool { return c.hasQuorumAt(ctx, url) })
			if at >= 0 {
				found[i] = &liveClusterError{other.Name, other.PeerURLs[at]}
			}
		})
	}
	asking.Wait()
	return cmp.Or(found...)
}

// hasQuorumAt reports whether a member of this cluster runs at url and has quorum. It asks for the
// downgrade status, because kvd and etcd both serve that with a linearizable read.
func (c forceCheck) hasQuorumAt(ctx context.Context, url string) bool {
	r, err := c.o.Peers.Report(ctx, url)
	if errors.Is(err, peer.ErrRemoved) { // The cluster has continued without this member.
		return true
	}
	if err != nil || r.Cluster != c.cluster {
		return false
	}
	_, err = c.o.Peers.DowngradeEnabled(ctx, url)
	return err == nil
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
	r, err := c.o.survey().members(ctx, self.PeerURLs, probeTimeout)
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
