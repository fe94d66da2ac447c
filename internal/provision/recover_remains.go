package provision

import (
	"context"
	"path/filepath"

	"kvd/internal/offline"
)

// Remains describes the newest data that still exists of a cluster whose backup is being restored.
type Remains struct {
	Revision  int64  // 0 if no usable data was found
	Host      string // where the data is, for messages
	HasQuorum bool   // the cluster still runs, so its backup can catch up
}

// FindRemains looks for the data of the cluster with the given ID, on this host and on the running
// members.
type FindRemains func(ctx context.Context, cluster string) (Remains, error)

func (r *restoration) findRemains(ctx context.Context, cluster string) (found Remains, err error) {
	if l := r.local; l.cluster.String() == cluster && l.damage == nil {
		found = Remains{Host: "this host", HasQuorum: r.retire}
		switch {
		case r.retire:
			found.Revision, err = r.member.revision(ctx)
			return found, err
		case l.running:
			found.Revision = r.probeSelf(ctx).report.History.Applied.Revision
		default: // An unreadable database counts as empty.
			stored, _ := offline.ContentsOf(ctx, filepath.Join(r.data.layout.Paths().Member, "snap", "db"), r.source.Files)
			found.Revision = stored.Revision
		}
	}
	for _, s := range r.others {
		if revision := s.report.History.Applied.Revision; s.err == nil && s.report.Cluster.String() == cluster && revision > found.Revision {
			found = Remains{Revision: revision, Host: s.String()}
		}
	}
	return found, nil
}
