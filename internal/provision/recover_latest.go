package provision

import (
	"context"
	"fmt"
	"path/filepath"

	"kvd/internal/offline"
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
	if !r.retire || r.local.cluster.String() != cluster {
		return 0, nil
	}
	return r.member.revision(ctx)
}

// checkNothingNewer returns an error if the backup's cluster has lost quorum, and this host or a running
// member has newer data than the backup.
func (r *restoration) checkNothingNewer(ctx context.Context, backup Fetched) error {
	if r.retire || backup.LatestRevision == 0 {
		return nil
	}
	host, newest := "this host", r.localRevision(ctx, backup.Cluster)
	for _, s := range r.others {
		if revision := s.report.History.Applied.Revision; s.err == nil && s.report.Cluster.String() == backup.Cluster && revision > newest {
			host, newest = s.String(), revision
		}
	}
	if newest <= backup.LatestRevision {
		return nil
	}
	return fmt.Errorf(`nothing was changed: the backup ends at revision %d, but %s has the cluster's data up to revision %d; `+
		`to keep that data, run "kvd cluster recover" there without --from; to use the backup as it is, add --revision %[1]d`, backup.LatestRevision, host, newest)
}

// localRevision returns the revision of this host's data, or 0 unless it is intact and belongs to the
// cluster.
func (r *restoration) localRevision(ctx context.Context, cluster string) int64 {
	switch l := r.local; {
	case l.cluster.String() != cluster || l.damage != nil:
		return 0
	case l.running:
		return r.probeSelf(ctx).report.History.Applied.Revision
	}
	stored, _ := offline.ContentsOf(ctx, filepath.Join(r.data.layout.Paths().Member, "snap", "db"), r.source.Files) // zero on error
	return stored.Revision
}
