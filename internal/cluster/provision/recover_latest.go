package provision

import (
	"context"
	"fmt"
	"path/filepath"

	"kvd/internal/backup/target"
	"kvd/internal/cluster/survey"
	"kvd/internal/storage/offline"
)

// This file checks that a backup has its cluster's latest writes, if the user expects that.

// Fetched is the database that a Source has produced.
type Fetched struct {
	Path string
	// Cluster and LatestRevision describe a continuous backup. They are zero for a snapshot file, and
	// if the user has named a point in time.
	Cluster        string
	LatestRevision int64
}

// RunningRevision returns a revision that includes all acknowledged writes of the cluster with the
// given ID. It returns 0 unless that cluster runs on this host and has quorum.
type RunningRevision func(ctx context.Context, cluster string) (int64, error)

func (r *restoration) runningRevision(ctx context.Context, cluster string) (int64, error) {
	if !r.removesOthers || r.local.cluster.String() != cluster {
		return 0, nil
	}
	return r.member.revision(ctx)
}

// checkNothingNewer returns an error if the backup's cluster has lost quorum, and there is newer data
// than the backup: on this host, on a running member, or in the backup of a later restore.
func (r *restoration) checkNothingNewer(ctx context.Context, backup Fetched) error {
	if r.removesOthers || backup.LatestRevision == 0 {
		return nil
	}
	if r.source.Replace == 0 { // With --replace, the plan only warns.
		if newer := r.newerBackup(ctx); newer != "" {
			return fmt.Errorf(`nothing was changed: %s is from before an earlier restore, and the writes since then are in %s; `+
				`to keep them, run %s; to go back to the older backup, add --revision %d`,
				r.source.Name, target.DisplayURL(newer), r.restoreCommand(newer), backup.LatestRevision)
		}
	}
	host := "this host"
	advice := ""
	newest := r.localRevision(ctx, backup.Cluster)
	for _, s := range r.survivors() {
		if !s.IsUp() || s.Report.Cluster.String() != backup.Cluster {
			continue
		}
		if revision := r.revisionOf(ctx, s); revision > newest {
			host = s.String()
			advice = etcdAdvice(s)
			newest = revision
		}
	}
	if newest <= backup.LatestRevision {
		return nil
	}
	return fmt.Errorf(`nothing was changed: the backup ends at revision %d, but %s has the cluster's data up to revision %d; `+
		`to keep that data, run "kvd cluster recover" there without --from%s; `+
		`to use the backup as it is, add --revision %[1]d`, backup.LatestRevision, host, newest, advice)
}

// newerBackup detects that the source has been restored before. It returns the target to which this
// host has backed up since that restore, or "" if there is none.
func (r *restoration) newerBackup(ctx context.Context) string {
	newer := newerTarget(r.source.Name, r.config.Backup.Targets)
	if newer == "" || !mayHoldBackup(ctx, newer) {
		return ""
	}
	return newer
}

// revisionOf returns the revision of a running member, or 0 if it does not tell. etcd and kvd up to 1.4
// reveal it on the peer port only together with a hash.
func (s setup) revisionOf(ctx context.Context, other survey.Member) int64 {
	if revision := other.Report.History.Applied.Revision; revision != 0 {
		return revision
	}
	client := s.newPeerClient()
	defer client.Close()
	hash, _ := client.HashKV(ctx, other.PeerURLs, other.Report.Cluster, 0) // zero on error
	return hash.Revision
}

// localRevision returns the revision of this host's data, or 0 unless it is intact and belongs to the
// cluster.
func (r *restoration) localRevision(ctx context.Context, cluster string) int64 {
	switch l := r.local; {
	case l.cluster.String() != cluster || l.damage != nil:
		return 0
	case l.running:
		return r.probeSelf(ctx).Report.History.Applied.Revision
	}
	stored, _ := offline.ContentsOf(ctx, filepath.Join(r.data.layout.Paths().Member, "snap", "db"), r.source.Files) // zero on error
	return stored.Revision
}
