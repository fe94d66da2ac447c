package provision

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
	"kvd/internal/base/pemfile"
	"kvd/internal/bootstrap"
	"kvd/internal/bootstrap/offline"
	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/pki"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
)

// This file decides which clusters a restored cluster replaces. See "Successors and copies" in DESIGN.md.

// remoteMembers omits the members on localhost, whose URLs do not identify a host.
func remoteMembers(all []member.Member) []member.Member {
	return slices.DeleteFunc(slices.Clone(all), func(m member.Member) bool {
		return slices.ContainsFunc(m.PeerURLs, func(u string) bool { return strings.Contains(u, "://localhost:") })
	})
}

// belongsToSource reports whether this host has been part of the source's cluster.
func (r *restoration) belongsToSource(l localState) bool {
	if l.cluster != 0 && l.cluster == r.fetched.Cluster {
		return true
	}
	ownURLs := config.URLStrings(r.config.Advertise.Peer)
	return slices.ContainsFunc(remoteMembers(r.contents.Members), func(m member.Member) bool {
		// A backup names its cluster, so only a snapshot needs the member's ID.
		return member.ShareURL(m.PeerURLs, ownURLs) || r.fetched.Cluster == 0 && m.ID == l.id
	})
}

// watchBackups observes the targets that the restored cluster continues, and the source if this host belongs to its
// cluster. If another host's cluster still writes to one, a restore of a named point in time becomes a copy.
func (r *restoration) watchBackups(ctx context.Context, f recoveryFacts) (ends []backupEnd) {
	l := f.local
	belongs := r.belongsToSource(l)
	urls := r.targets()
	if belongs && r.source.Target != "" && !slices.ContainsFunc(urls, r.isSource) {
		urls = append(slices.Clone(urls), r.source.Target)
	}
	for _, url := range urls {
		keyFile := cmp.Or(r.config.Backup.KeyFile, r.source.KeyFile)
		if r.isSource(url) { // The command may lack the service's credentials.
			url, keyFile = r.source.Target, r.source.KeyFile
		}
		b := readBackupEnd(ctx, url, keyFile)
		isLocal := b.cluster == l.cluster
		switch {
		case isLocal && f.removesOthers(), b.cluster == 0: // The command shuts that cluster down, or there is none.
		case isLocal || belongs:
			b = r.watchBackup(ctx, l, b)
		case r.isCopy:
			continue
		default:
			b = r.watchBackup(ctx, l, b)
			if b.isGrowing && r.fetched.LatestRevision == 0 {
				r.isCopy = true
				return r.watchBackups(ctx, f)
			}
		}
		ends = append(ends, b)
	}
	return ends
}

// replacesSource reports whether the restored cluster takes the place of the source's cluster.
func (r *restoration) replacesSource() bool {
	return r.belongsToSource(r.local) || slices.ContainsFunc(r.backups, func(b backupEnd) bool {
		if r.source.Target == "" { // A snapshot is taken to be from the cluster whose backup this host continues.
			return b.cluster != 0 && b.cluster != r.local.cluster
		}
		return r.isSource(b.url) || b.owner == r.fetched.Owner
	})
}

// succession returns what the restored cluster records about earlier clusters. It always replaces the local member's.
func (r *restoration) succession() bootstrap.Succession {
	l, source := r.local, r.contents
	s := bootstrap.Succession{Removed: slices.Concat(l.removed, source.Removed), Predecessors: []member.ClusterID{l.cluster}, Request: true}
	for _, b := range r.backups {
		s.Predecessors = append(s.Predecessors, b.owner, b.cluster)
	}
	former := l.members
	if r.replacesSource() {
		s.Predecessors = slices.Concat(s.Predecessors, source.Predecessors,
			[]member.ClusterID{r.fetched.Owner, cmp.Or(r.fetched.Cluster, source.LikelyCluster())})
		former = slices.Concat(former, remoteMembers(source.Members))
	}
	for _, cluster := range s.Predecessors { // Members may have joined or moved since.
		former = slices.Concat(r.others.RunningIn(cluster).Membership(), former)
	}
	s.Removed = append(s.Removed, survey.MembersOf(former).IDs()...)
	if r.createsCA() {
		// The old hosts can recognize the new cluster as the successor of theirs only by finding their own IDs here.
		s.Removed = append(s.Removed, survey.MembersOf(source.Members).IDs()...)
	} else {
		certificate, _ := pemfile.Read(r.config.PeerTLS.CertFile) // A new host has none.
		s.Removed = slices.DeleteFunc(s.Removed, func(id member.ID) bool { return id == pki.MemberIn(certificate) })
	}
	s.Removed = slices.DeleteFunc(s.Removed, func(id member.ID) bool { return id == 0 })
	s.Recovery = newRestoreRecord(source, r.fetched.Cluster)
	ownURLs := slices.Concat(r.ownURLs, r.ownPeerURLs())
	for _, m := range former {
		_, isListed := member.Report{Members: s.Recovery.Members()}.Member(m.ID)
		if m.ID != 0 && m.ID != l.id && !isListed && !member.ShareURL(m.PeerURLs, ownURLs) {
			known := member.Member{ID: m.ID, Name: m.Name, PeerURLs: m.PeerURLs}
			s.Recovery.Former = append(s.Recovery.Former, bootstrap.FormerMember{Member: known})
		}
	}
	return s
}

// newRestoreRecord returns the record of a restore, without former members. cluster is 0 for a snapshot.
func newRestoreRecord(source offline.Contents, cluster member.ClusterID) *bootstrap.Recovery {
	return &bootstrap.Recovery{Restored: true, Kept: peer.Extent{Cluster: cluster, Revision: source.Revision, Log: source.Log}}
}

// ManualSuccession implements offline.Restore.Succession for a restore that the operator runs on each host. c is the
// configuration that uses the data directory, or nil. clusters identifies a continuous backup: its newest writer, and then
// its owner. warn is called for a configured target that cannot be read.
//
// The restored members do not look for the earlier ones. They have their addresses, so the earlier members find them.
func ManualSuccession(
	ctx context.Context, c *config.Config, seeds []bootstrap.Seed, warn func(string), clusters ...string,
) func(offline.Contents) bootstrap.Succession {
	if c != nil && len(seeds) == 1 { // A single member will run with this host's configuration, whatever the flags say.
		seeds = append(slices.Clone(seeds), bootstrap.Seed{Name: c.Member.Name, PeerURLs: config.URLStrings(c.Advertise.Peer)})
	}
	return func(source offline.Contents) bootstrap.Succession {
		s := bootstrap.Succession{Removed: slices.Clone(source.Removed)}
		placed := source.Members
		if len(placed) > 1 {
			placed = remoteMembers(placed)
		}
		if !slices.ContainsFunc(seeds, func(seed bootstrap.Seed) bool {
			_, isTaken := member.Report{Members: placed}.At(seed.PeerURLs)
			return isTaken
		}) {
			return s
		}
		for _, m := range source.Members { // A host that stays keeps the certificate that names its former member.
			stays := func(seed bootstrap.Seed) bool {
				return seed.Name == m.Name || member.ShareURL(seed.PeerURLs, m.PeerURLs)
			}
			if !slices.ContainsFunc(seeds, stays) {
				s.Removed = append(s.Removed, m.ID)
			}
		}
		s.Predecessors = append(slices.Clone(source.Predecessors), source.LikelyCluster())
		s.Recovery = newRestoreRecord(source, 0)
		for _, text := range clusters {
			s.Predecessors = append(s.Predecessors, parseClusterID(text))
		}
		if c != nil {
			for _, url := range c.Backup.Targets {
				b := readBackupEnd(ctx, url, c.Backup.KeyFile)
				s.Predecessors = append(s.Predecessors, b.owner, b.cluster)
				if b.err != nil && !errors.Is(b.err, backup.ErrNoBackup) && len(clusters) == 0 {
					warn(fmt.Sprintf("the backup target %s cannot be read (%v), so it may reject the restored cluster; in that case, "+
						"choose a new target, or restore again with the service's credentials", target.DisplayURL(url), b.err))
				}
			}
		}
		return s
	}
}
