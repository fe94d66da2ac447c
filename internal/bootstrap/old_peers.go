package bootstrap

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"kvd/internal/base/parallel"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
)

// ErrOldPeer means that another member of the cluster runs etcd 3.4 or older. Such a member panics
// when it applies the entry with which kvd publishes its attributes, and again at every restart.
var ErrOldPeer = errors.New("kvd cannot run in the same cluster as etcd 3.4 or older")

// oldestInPlace is the oldest etcd version whose data directory kvd takes over.
var oldestInPlace = member.Version{Major: 3, Minor: 4}

// checkPeerVersion returns ErrOldPeer if the member at url is too old. It ignores a member that
// does not respond, because the transport rejects an old member that appears later.
func (q peerQuery) checkPeerVersion(ctx context.Context, url string) error {
	ctx, cancel := context.WithTimeout(ctx, versionTimeout)
	defer cancel()
	versions, err := q.peers.Versions(ctx, url)
	if err != nil {
		return nil
	}
	return checkServerVersion(url, versions.Server)
}

// checkServerVersion returns ErrOldPeer if the version that the member at url reports is too old.
func checkServerVersion(url, version string) error {
	v := member.ReleaseLine(version)
	if !v.Known() || v.Compare(peer.OldestVersion) >= 0 {
		return nil
	}
	remedy := "stop etcd on all members, then start kvd on their data directories"
	if v.Compare(oldestInPlace) < 0 {
		remedy = "run 'etcdctl snapshot save', stop etcd on all members, then run 'kvd snapshot restore' on each"
	}
	return fmt.Errorf("%w, because etcd would crash: the member at %s runs etcd %s; use the offline migration: %s",
		ErrOldPeer, url, version, remedy)
}

// checkUpgradeFinished returns ErrOldPeer if the cluster is being upgraded from etcd 3.4 to 3.5 and
// a member has not responded. That member may still run etcd 3.4. It would accept kvd's entries
// from a leader that runs etcd 3.5, so the transport cannot protect it. The argument has one
// element for each of the other members. An empty element means that the member has not responded.
func checkUpgradeFinished(reported []peer.Versions) error {
	upgrading := func(v peer.Versions) bool {
		return member.ReleaseLine(v.Server) == peer.OldestVersion && member.ReleaseLine(v.Cluster) == oldestInPlace
	}
	if slices.ContainsFunc(reported, upgrading) && slices.Contains(reported, peer.Versions{}) {
		return fmt.Errorf("%w: the cluster version is still 3.4, and a member that does not respond may run etcd 3.4; "+
			"finish the upgrade to etcd 3.5 on all members first", ErrOldPeer)
	}
	return nil
}

// checkPeerVersions returns ErrOldPeer if one of the other members is too old.
func (m migration) checkPeerVersions(ctx context.Context, o *Options, members []member.Member) error {
	others := slices.DeleteFunc(slices.Clone(members), func(other member.Member) bool { return other.ID == m.self })
	if len(others) == 0 {
		return nil
	}
	o.Progress("asking the other members for their versions")
	reported := parallel.Map(others, func(other member.Member) peer.Versions { return m.askVersions(ctx, o, other.PeerURLs) })
	for i, other := range others {
		if err := checkServerVersion(strings.Join(other.PeerURLs, ","), reported[i].Server); err != nil {
			return err
		}
	}
	return cmp.Or(ctx.Err(), checkUpgradeFinished(reported))
}

// askVersions returns the versions of the member at urls. They are empty if the member does not
// respond, or if its address now belongs to another cluster.
func (m migration) askVersions(ctx context.Context, o *Options, urls []string) peer.Versions {
	ctx, cancel := context.WithTimeout(ctx, versionTimeout)
	defer cancel()
	for _, url := range urls {
		if r, err := o.Peers.Report(ctx, url); err != nil || r.Cluster != m.cluster {
			continue
		}
		if versions, err := o.Peers.Versions(ctx, url); err == nil {
			return versions
		}
	}
	return peer.Versions{}
}
