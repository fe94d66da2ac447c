package backup

import (
	"context"
	"errors"
	"fmt"
	"time"
)

const (
	// mostRemoved is how many parts a removal takes at most: as much as ten hours bring. What
	// is left is for the next.
	mostRemoved = 8000
	// leftoverAge is how old something half written has to be before it is removed.
	leftoverAge = 24 * time.Hour
)

// removal removes what is too old, in a goroutine of its own.
type removal struct {
	stop context.CancelFunc
	done chan removed
}

// removed is what came of it.
type removed struct {
	parts int
	err   error
}

// removeOld begins to remove old parts if that is due, and takes notice of the end of it.
func (s *session) removeOld(ctx context.Context) {
	if s.removal != nil {
		select {
		case end := <-s.removal.done:
			s.removal = nil
			s.removeFrom = time.Now().Add(s.options.RemovalInterval)
			switch {
			case end.err != nil && ctx.Err() == nil:
				s.metrics.failures.Inc()
				s.log.Warn("old parts of the backup cannot be removed, and it grows; this needs the right to delete, or backup-keep-all=0 if something else removes them",
					"error", end.err, "removed", end.parts)
			case end.parts > 0:
				s.log.Info("removed old parts of the backup", "parts", end.parts)
			}
		default:
		}
		return
	}
	if s.snapshot.Size == 0 || !s.trusted() || time.Now().Before(s.removeFrom) {
		return
	}
	running, stop := context.WithCancel(context.WithoutCancel(ctx))
	s.removal = &removal{stop, make(chan removed, 1)}
	go func(r *removal) {
		defer stop()
		parts, err := removeExpired(running, s.at, s.options.Retention)
		r.done <- removed{parts, err}
	}(s.removal)
}

// trusted reports whether something newer than what is old can be restored for sure, as far as
// anybody tries that. Where nothing can be sent since, as the target is full, an old proof is enough.
func (s *session) trusted() bool {
	return s.options.Verify == nil || !s.broken && !s.provenAt.IsZero() && s.reached.Sub(s.provenAt).Abs() < proofAge
}

// removeExpired removes what a rule does not keep, and what writers that died have left half
// written. Each step leaves a whole backup, so it may end anywhere; another member that does
// the same at the same time does no harm.
func removeExpired(ctx context.Context, at archive, rule Retention) (parts int, err error) {
	generations, err := generationsAt(ctx, at)
	if err != nil {
		return 0, err
	}
	for i := range generations {
		if err := generations[i].list(ctx, at); err != nil {
			return 0, err
		}
	}
	old := rule.expired(generations)
	for _, p := range old[:min(len(old), mostRemoved)] {
		if err := removeOne(ctx, at, p.name()); err != nil {
			return parts, err
		}
		parts++
	}
	err = at.RemoveIncomplete(ctx, time.Now().Add(-leftoverAge), isOwnName)
	if err != nil && !errors.Is(err, context.Canceled) {
		err = fmt.Errorf("remove what was left half written: %w", err)
	}
	return parts, err
}

func removeOne(ctx context.Context, at archive, name string) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if err := at.Remove(ctx, name); err != nil {
		return fmt.Errorf("remove %s: %w", name, err)
	}
	return nil
}
