package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"kvd/internal/backup/target"
	"kvd/internal/state"
	"kvd/internal/wal"
)

// resume goes on behind the last entry of a generation. If that cannot be, it returns the
// reason.
func (s *session) resume(ctx context.Context, g *Generation) (reason string, err error) {
	if err := g.list(ctx, s.at); err != nil {
		return "", err
	}
	// Everything at the target was applied before it was listed. A leader that has been
	// confirmed since has it, too, unless the cluster was turned back.
	if err := s.member.confirm(ctx); err != nil {
		return "", err
	}
	view := s.member.Replica.View()
	if !s.member.leads(view) || view.Term != s.term {
		return "", errNotLeading
	}
	newest, ok := g.newest()
	if !ok {
		return "the last attempt did not come far", nil
	}
	if reason, err := s.followPart(ctx, newest, view); reason != "" || err != nil {
		return reason, err
	}
	s.generation = g.Name
	// The sender of a snapshot may have ended before it had sent the entries up to there. If they are
	// gone here, too, they stay missing.
	if end := g.logEnd(); end.Last < newest.Last {
		if _, err := s.followPart(ctx, end, view); err != nil {
			return "", err
		}
	}
	return "", s.loadGeneration(ctx, g, newest)
}

// logEnd returns the part with which the log of a generation ends: its first snapshot, if there is none behind that.
func (g *Generation) logEnd() (end Part) {
	if len(g.Snapshots) > 0 {
		end = g.Snapshots[0]
	}
	for _, p := range g.Logs {
		if p.Last > end.Last {
			end = p
		}
	}
	return end
}

// followPart begins to read the log behind a part. If that cannot be, it returns the reason and
// changes nothing.
func (s *session) followPart(ctx context.Context, p Part, view *state.View) (reason string, err error) {
	part, err := s.at.openPart(ctx, p)
	switch {
	case errors.As(err, new(*DamagedError)), errors.Is(err, target.ErrArchived):
		return err.Error(), nil
	case errors.As(err, new(*KeyError)):
		return "encryption was switched on or off, or its key replaced", nil
	case err != nil:
		return "", err
	}
	if err := part.close(); err != nil {
		return "", err
	}
	if view.Applied < p.Last {
		return fmt.Sprintf("the cluster was turned back to before entry %d, which is in the backup", p.Last), nil
	}
	switch err := s.follow(p, part.header, view); {
	case errors.Is(err, errDiverged):
		return fmt.Sprintf("entry %d of the backup is another one than the cluster's", p.Last), nil
	case errors.Is(err, wal.ErrMissing):
		return "the entries since its end are not in the log any more", nil
	default:
		return "", err
	}
}

// follow begins to read the log behind a part, whose last entry must be in it.
func (s *session) follow(p Part, h header, view *state.View) error {
	tail, last, err := s.tailAfter(p, h, view)
	if err != nil {
		return err
	}
	if s.tail != nil {
		err = s.tail.Close()
	}
	s.tail, s.outbox = tail, outboxAfter(p, last)
	s.delivered.Store(p.Last)
	return err
}

// errDiverged says that a part is not of this member's history.
var errDiverged = errors.New("it is another entry")

// tailAfter returns a reader of the log behind a part, and the entry with which the part ends. The
// view must have that.
func (s *stream) tailAfter(p Part, h header, view *state.View) (*wal.Tail, wal.Encoded, error) {
	key, _ := s.at.keys.of(p, h.Encryption) // a head with a digest was read, so its key is known
	tail := s.member.Log.Tail(p.Last)
	first, err := tail.Next(view.Applied, view.Term, 1)
	switch {
	case err != nil:
	case len(first) != 1 || first[0].Index != p.Last:
		err = fmt.Errorf("%w: entry %d", wal.ErrMissing, p.Last)
	case first[0].Term != h.Term || h.Digest != "" && digestOf(key, first[0].Bytes) != h.Digest:
		err = errDiverged
	default:
		return tail, first[0], nil
	}
	return nil, wal.Encoded{}, errors.Join(err, tail.Close())
}

// loadGeneration finds out what the generation that goes on can restore, and whether that was proven.
func (s *session) loadGeneration(ctx context.Context, g *Generation, newest Part) error {
	snapshot, _, ok, err := s.at.newestAuthentic(ctx, g.Snapshots)
	if err != nil {
		return err
	}
	proof, _, proven, err := s.at.newestAuthentic(ctx, g.Verifications)
	if err != nil {
		return err
	}
	end, _, err := s.at.authentic(ctx, newest)
	if err != nil {
		return err
	}
	g.Logs = slices.DeleteFunc(g.Logs, func(p Part) bool { return p.Size < minPartBytes })
	if proven && g.restores(proof.Last) {
		s.proofs.provenAt = proof.Time
	}
	s.metrics.verified.Set(seconds(s.proofs.provenAt))
	s.metrics.last.Set(0)
	if ok {
		s.uploads.newest, s.hadSnapshot = snapshot, true
		for _, p := range g.Logs {
			if p.Last > snapshot.Last {
				s.uploads.logBytes += p.Size
			}
		}
		s.metrics.last.Set(seconds(newest.Time))
		s.raiseLoss(g.loss(snapshot, newest.Last))
	}
	if end.Snapshot > 0 && !slices.ContainsFunc(g.Snapshots, func(p Part) bool { return p.Last >= end.Snapshot }) {
		s.raiseLoss(&fault{snapshotMissing, fmt.Sprintf("the snapshot of entry %d is gone from generation %s", end.Snapshot, g.Name), g.restorableUntil()})
	}
	s.beginAudits(g.Logs)
	return nil
}
