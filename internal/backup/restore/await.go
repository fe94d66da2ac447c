package restore

import (
	"context"
	"fmt"
	"time"

	"kvd/internal/backup"
	"kvd/internal/base/clock"
)

// awaitInterval is the time between two listings of a backup that is catching up.
const awaitInterval = 500 * time.Millisecond

// BehindError means that a backup has not reached the revision of its cluster.
type BehindError struct{ Backup, Cluster int64 }

func (e *BehindError) Error() string {
	return fmt.Sprintf("the backup ends at revision %d, but the cluster is at revision %d", e.Backup, e.Cluster)
}

// LatestRevision returns the revision at which a backup ends, or 0 if it is empty. That is normally
// the end of the newest generation. An earlier generation counts instead if it reaches a higher
// revision and was still written after the newest one began, as in a split brain. Other generations
// are ignored even if they have higher revisions, because recovery from a quorum loss has discarded
// those revisions.
func LatestRevision(h *backup.History) (revision int64) {
	var newest backup.Span
	for _, g := range h.Generations {
		span, restorable := g.Span()
		if restorable && (revision == 0 || span.To.After(newest.From) && span.ToRevision > revision) {
			newest, revision = span, max(span.ToRevision, FirstRevision)
		}
	}
	return revision
}

// AwaitRevision lists a backup until it has reached the revision, and returns that listing. If it
// has to wait, it calls the waiting callback once. It returns a BehindError if the timeout passes
// first.
func AwaitRevision(
	ctx context.Context, list func() (*backup.History, error), revision int64, timeout time.Duration, waiting func(*BehindError),
) (reached *backup.History, err error) {
	end := time.Now().Add(timeout)
	first := true
	err = clock.Backoff{Delay: awaitInterval}.Retry(ctx, func(time.Duration) (bool, error) {
		h, err := list()
		if err != nil {
			return false, err
		}
		behind := &BehindError{Backup: LatestRevision(h), Cluster: revision}
		switch {
		case behind.Backup >= revision:
			reached = h
			return false, nil
		case time.Now().After(end):
			return false, behind
		case first:
			waiting(behind)
			first = false
		}
		return true, behind
	})
	return reached, err
}
