package backup

import (
	"context"
	"errors"
	"fmt"
	"time"

	"kvd/internal/backup/target"
)

const (
	// maxRemoved is how many parts a removal takes at most: as much as ten hours bring. What
	// is left is for the next.
	maxRemoved = 8000
	// leftoverAge is how old something half written has to be before it is removed.
	leftoverAge = 24 * time.Hour
)

// removals remove what is too old.
type removals struct {
	task[removed]
	from   time.Time // when the next may begin
	denied bool      // it was said that a right is missing to remove what is half written
}

// removed is what came of a removal.
type removed struct {
	parts     int
	err       error
	leftovers error // of removing what is half written
}

// removeOld begins to remove old parts if that is due, and takes notice of the end of it.
func (s *session) removeOld(ctx context.Context) {
	r := &s.removals
	if end, ok := r.poll(); ok {
		r.from = time.Now().Add(s.options.RemovalInterval)
		s.reportRemoval(end)
	}
	if r.running() || s.uploads.newest.Size == 0 || !s.trusted() || time.Now().Before(r.from) {
		return
	}
	r.start(ctx, func(ctx context.Context) (end removed) {
		if end.parts, end.err = removeExpired(ctx, s.at, s.options.Retention); end.err == nil {
			end.leftovers = s.at.RemoveIncomplete(ctx, time.Now().Add(-leftoverAge), isOwnName)
		}
		return end
	})
}

func (s *session) reportRemoval(end removed) {
	switch {
	case end.err != nil:
		s.metrics.failures.Inc()
		s.log.Warn("old parts of the backup cannot be removed, and it grows; this needs the right to delete, or backup-keep-all=0 if something else removes them",
			"error", end.err, "removed", end.parts)
	case end.parts > 0:
		s.log.Info("removed old parts of the backup", "parts", end.parts)
	}
	denied := errors.Is(end.leftovers, target.ErrDenied)
	if end.leftovers != nil && (!denied || !s.removals.denied) {
		s.log.Warn("uploads that were cut off cannot be removed, and may take room at the target; the backup itself is not affected", "error", end.leftovers)
	}
	s.removals.denied = denied
}

// trusted reports whether something newer than what is old can be restored for sure, as far as
// anybody tries that. Where nothing can be sent since, as the target is full, an old proof is enough.
func (s *session) trusted() bool {
	p := &s.proofs
	return !s.faults.any() && (s.options.Verify == nil || !p.broken && !p.provenAt.IsZero() && s.reached.Sub(p.provenAt).Abs() < proofAge)
}

// removeExpired removes what a rule does not keep. Each step leaves a whole backup, so it may end
// anywhere; another member that does the same at the same time does no harm.
func removeExpired(ctx context.Context, at archive, rule Retention) (parts int, err error) {
	if rule.All <= 0 {
		return 0, nil // without listing what only grows
	}
	generations, err := generationsAt(ctx, at)
	if err != nil {
		return 0, err
	}
	for i := range generations {
		if err := generations[i].list(ctx, at); err != nil {
			return 0, err
		}
	}
	verdicts := map[Part]bool{}
	old := rule.expired(generations, func(p Part) bool {
		if _, asked := verdicts[p]; !asked && err == nil {
			_, verdicts[p], err = at.authentic(ctx, p)
		}
		return verdicts[p]
	})
	if err != nil {
		return 0, err
	}
	for _, p := range old[:min(len(old), maxRemoved)] {
		if err := at.Remove(ctx, p.name()); err != nil {
			return parts, fmt.Errorf("remove %s: %w", p, err)
		}
		parts++
	}
	return parts, nil
}
