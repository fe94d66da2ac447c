package ship

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/storage/wal"
)

// errNotLeading indicates that the member lost leadership while it was opening a session.
var errNotLeading = errors.New("this member is no longer the leader")

// resume positions the session after the last entry of a generation. If the generation cannot be
// resumed, it returns the reason.
func (s *session) resume(ctx context.Context, g *backup.Generation) (reason string, err error) {
	if err := g.ListRecent(ctx, s.archive, 0); err != nil {
		return "", err
	}
	// Only applied entries are uploaded, so every entry in the listing was already committed.
	// After this barrier, the member has therefore applied all of them, unless the cluster was
	// rolled back.
	if err := s.member.barrier(ctx); err != nil {
		return "", err
	}
	view := s.member.Replica.View()
	if !s.member.isLeader(view) || view.Term != s.term {
		return "", errNotLeading
	}
	newest, ok := g.Newest()
	if !ok {
		return "the newest generation is empty", nil
	}
	if knownPosition(g).Contradicts(member.Position{Index: view.Applied, Revision: view.Keys.Revision()}) {
		return "the cluster was recovered, restored or rolled back", nil
	}
	if reason, err := s.shipper.tryContinueAfter(ctx, newest, view); reason != "" || err != nil {
		return reason, err
	}
	s.shipper.generation = g.Name
	// The previous leader may have stopped after it uploaded a snapshot but before it uploaded the
	// entries up to that snapshot. Fill the gap if this member's WAL still has those entries.
	if end := logEnd(g); end.Last < newest.Last {
		if _, err := s.shipper.tryContinueAfter(ctx, end, view); err != nil {
			return "", err
		}
	}
	return "", s.loadGeneration(ctx, g, newest)
}

// knownPosition returns a position from which a generation's log leads to the current revision, unless a recovery has
// raised that. The generation must not be empty. The end of its last segment would not do, because a segment that ends
// between two timestamps is named after the earlier one's revision.
func knownPosition(g *backup.Generation) member.Position {
	if n := len(g.Snapshots); n > 0 { // The snapshot of an empty keyspace is named after revision 0.
		return member.Position{Index: g.Snapshots[n-1].Last, Revision: max(g.Snapshots[n-1].Revision, 1)}
	}
	return member.Position{Index: g.Segments[0].First - 1, Revision: max(g.Segments[0].Revision, 1)}
}

// logEnd returns the segment with which the generation's log ends, or the first snapshot if no
// segment follows it.
func logEnd(g *backup.Generation) (end backup.Object) {
	if len(g.Snapshots) > 0 {
		end = g.Snapshots[0]
	}
	for _, obj := range g.Segments {
		if obj.Last > end.Last {
			end = obj
		}
	}
	return end
}

// tryContinueAfter reads an object's header and calls continueAfter. If the log cannot continue
// after the object, it returns the reason and changes nothing.
func (s *shipper) tryContinueAfter(ctx context.Context, obj backup.Object, view *state.View) (reason string, err error) {
	h, err := s.archive.ReadHeader(ctx, obj)
	switch {
	case backup.DamageOf(err) != nil, errors.Is(err, target.ErrArchived):
		return err.Error(), nil
	case errors.As(err, new(*backup.KeyError)):
		return "encryption was enabled, or the key was replaced", nil
	case err != nil:
		return "", err
	case h.Writer() != s.cluster:
		return "cluster " + h.Writer() + " has written the newest generation", nil
	}
	if view.Applied < obj.Last {
		return fmt.Sprintf("the cluster was rolled back to before entry %d, which is in the backup", obj.Last), nil
	}
	switch err := s.continueAfter(obj, h, view); {
	case errors.Is(err, errDiverged):
		return fmt.Sprintf("entry %d in the backup differs from the cluster's", obj.Last), nil
	case errors.Is(err, wal.ErrMissing):
		return "the entries after the end of the backup are no longer in the WAL", nil
	default:
		return "", err
	}
}

// errDiverged indicates that an object's last entry differs from the entry in this member's log.
var errDiverged = errors.New("the entry differs from this member's log")

// tailAfter returns a WAL reader positioned after an object, and the object's last entry. The view
// must include that entry.
func (d *destination) tailAfter(obj backup.Object, h backup.Header, view *state.View) (*wal.Tail, wal.Encoded, error) {
	key, _ := d.archive.Keys.KeyFor(obj, h.Encryption) // cannot fail for a header that was read from the target
	tail := d.member.Log.Tail(obj.Last)
	first, err := tail.Next(view.Applied, view.Term, 1)
	switch {
	case err != nil:
	case len(first) != 1 || first[0].Index != obj.Last:
		err = fmt.Errorf("%w: entry %d", wal.ErrMissing, obj.Last)
	case first[0].Term != h.Term || h.Digest != "" && backup.DigestOf(key, first[0].Bytes) != h.Digest:
		err = errDiverged
	default:
		return tail, first[0], nil
	}
	return nil, wal.Encoded{}, errors.Join(err, tail.Close())
}

// loadGeneration finds the newest snapshot and verification of a resumed generation, checks it for
// lost objects, and schedules its audits.
func (s *session) loadGeneration(ctx context.Context, g *backup.Generation, newest backup.Object) error {
	snapshot, _, ok, err := s.archive.NewestAuthentic(ctx, g.Snapshots)
	if err != nil {
		return err
	}
	verification, _, verified, err := s.archive.NewestAuthentic(ctx, g.Verifications)
	if err != nil {
		return err
	}
	end, _, err := s.archive.Authentic(ctx, newest)
	if err != nil {
		return err
	}
	g.Segments = slices.DeleteFunc(g.Segments, func(obj backup.Object) bool { return obj.Size < backup.MinObjectBytes })
	var verifiedAt time.Time
	if verified && g.Restores(verification.Last) {
		verifiedAt = verification.Time
	}
	s.verifier.setVerified(verifiedAt)
	s.metrics.setNewest(time.Time{})
	if ok {
		s.shipper.snapshot = snapshot
		for _, obj := range g.Segments {
			if obj.Last > snapshot.Last {
				s.shipper.logBytes += obj.Size
			}
		}
		s.metrics.setNewest(newest.Time)
		s.raiseLoss(findLoss(g, snapshot, newest.Last))
	}
	if end.Snapshot > 0 && !slices.ContainsFunc(g.Snapshots, func(obj backup.Object) bool { return obj.Last >= end.Snapshot }) {
		description := fmt.Sprintf("the snapshot of entry %d is missing from generation %s", end.Snapshot, g.Name)
		s.raiseLoss(&fault{snapshotMissing, description, g.RestorableUntil()})
	}
	s.startAudits(g.Segments)
	return nil
}
