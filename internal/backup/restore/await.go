package restore

import (
	"context"
	"fmt"
	"time"

	"kvd/internal/backup"
	"kvd/internal/clock"
)

// awaitInterval is the time between two listings of a backup that is catching up.
const awaitInterval = 500 * time.Millisecond

// BehindError means that a backup has not reached the revision of its cluster.
type BehindError struct{ Backup, Cluster int64 }

func (e *BehindError) Error() string {
	return fmt.Sprintf("the backup ends at revision %d, but the cluster is at revision %d", e.Backup, e.Cluster)
}

// LatestRevision returns the revision at which a backup ends, or 0 if it is empty. That is the end of
// the newest generation, or of an earlier one that has continued since, as after a split brain. Other
// generations can have higher revisions, which the recovery from a quorum loss has discarded.
func LatestRevision(h *backup.History) (revision int64) {
	var newest backup.Span
	for _, g := range h.Generations {
		span, restorable := g.Span()
		if restorable && (revision == 0 || span.To.After(newest.From) && span.ToRevision > revision) {
			newest, revision = span, span.ToRevision
		}
	}
	return revision
}

// AwaitRevision lists a backup until it has reached the revision, and returns that listing. It calls
// waiting once if it has to wait, and returns a BehindError if the timeout passes first.
func AwaitRevision(ctx context.Context, list func() (*backup.History, error), revision int64, timeout time.Duration, waiting func(*BehindError)) (*backup.History, error) {
	for end, first := time.Now().Add(timeout), true; ; first = false {
		h, err := list()
		if err != nil {
			return nil, err
		}
		behind := &BehindError{Backup: LatestRevision(h), Cluster: revision}
		switch {
		case behind.Backup >= revision:
			return h, nil
		case time.Now().After(end):
			return nil, behind
		case first:
			waiting(behind)
		}
		if err := clock.Sleep(ctx, awaitInterval); err != nil {
			return nil, err
		}
	}
}
