package ship

import (
	"context"
	"errors"
	"fmt"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
)

const (
	// maxRemoved limits one pruning run to about ten hours' worth of segments. The next run removes
	// the rest.
	maxRemoved = 8000
	// leftoverAge is the age at which an incomplete upload is removed.
	leftoverAge = 24 * time.Hour
)

// pruner removes expired objects in the background.
type pruner struct {
	destination
	task[pruneResult]
	next   time.Time // earliest start of the next run
	denied bool      // the missing permission to remove incomplete uploads has been logged
}

type pruneResult struct {
	removed   int
	err       error
	leftovers error // the error from removing incomplete uploads
}

func (p *pruner) startIfDue(ctx context.Context) {
	if p.running() || time.Now().Before(p.next) {
		return
	}
	p.start(ctx, func(ctx context.Context) (result pruneResult) {
		result.removed, result.err = removeExpired(ctx, p.archive, p.options.Retention)
		if result.err == nil {
			result.leftovers = p.archive.RemoveIncomplete(ctx, time.Now().Add(-leftoverAge), backup.IsOwnName)
		}
		return result
	})
}

// collect logs the result of a finished run and schedules the next one.
func (p *pruner) collect() {
	result, ended := p.poll()
	if !ended {
		return
	}
	p.next = time.Now().Add(p.options.RemovalInterval)
	switch {
	case result.err != nil:
		p.metrics.failures.Inc()
		p.log.Warn("cannot remove expired backup objects, so the backup keeps growing; "+
			"grant permission to delete them, or set backup-keep-all=0 if something else removes them",
			"error", result.err, "removed", result.removed)
	case result.removed > 0:
		p.log.Info("removed expired backup objects", "parts", result.removed)
	}
	denied := errors.Is(result.leftovers, target.ErrDenied)
	if result.leftovers != nil && (!denied || !p.denied) {
		p.log.Warn("cannot remove incomplete uploads, which may take up space at the target; the backup itself is not affected",
			"error", result.leftovers)
	}
	p.denied = denied
}

// removeExpired removes the objects that the retention rule does not keep. Every step leaves a
// consistent backup, so it is safe to interrupt and to run on two members at once.
func removeExpired(ctx context.Context, at backup.Archive, rule Retention) (removed int, err error) {
	if rule.All <= 0 {
		return 0, nil // skip the listing, which grows without limit
	}
	generations, err := backup.ListGenerations(ctx, at)
	if err != nil {
		return 0, err
	}
	verdicts := map[backup.Object]bool{}
	old := rule.expired(generations, func(obj backup.Object) bool {
		if _, asked := verdicts[obj]; !asked && err == nil {
			_, verdicts[obj], err = at.Authentic(ctx, obj)
		}
		return verdicts[obj]
	})
	if err != nil {
		return 0, err
	}
	for _, obj := range old[:min(len(old), maxRemoved)] {
		if err := at.Remove(ctx, obj.Name()); err != nil {
			return removed, fmt.Errorf("remove %s: %w", obj, err)
		}
		removed++
	}
	return removed, nil
}
