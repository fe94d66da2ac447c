package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sort"
	"strings"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/backup/target"
	"kvd/internal/storage/entries"
)

// maxHandover is how long two generations may legitimately overlap. A deposed leader learns late that
// it has lost leadership, and clocks differ. This tolerance does not apply if the older generation
// has a revision beyond the newer one's first snapshot, because a deposed leader never has such a
// revision.
const maxHandover = 5 * time.Second

// Span is the range that a generation covers, from its first snapshot to its newest object.
type Span struct {
	Generation               string
	From, To                 time.Time
	FromRevision, ToRevision int64
}

func (s Span) String() string {
	return fmt.Sprintf("%s (from %s, revision %d, to %s, revision %d)",
		s.Generation, s.From.Format(time.RFC3339), s.FromRevision, s.To.Format(time.RFC3339), s.ToRevision)
}

// Span returns the range that the generation covers. It returns false if the generation has no
// snapshot and therefore cannot be restored.
func (g *Generation) Span() (Span, bool) {
	if len(g.Snapshots) == 0 {
		return Span{}, false
	}
	first := g.Snapshots[0]
	end, _ := g.Newest()
	return Span{g.Name, first.Time, end.Time, first.Revision, end.Revision}, true
}

// Supersedes reports whether g ends at a higher revision than a newer generation. The newer one then comes from a cluster
// that was rolled back or emptied, or that has returned after its successor wrote g. Like an overlap, this does not show
// which of the two the operator wants.
func (g *Generation) Supersedes(newer *Generation) bool {
	own, _ := g.Span()
	other, ok := newer.Span()
	return ok && own.ToRevision > other.ToRevision
}

// Overlap is a pair of generations that were written at the same time, by a cluster and a copy of
// it, such as a disk image started elsewhere. Nothing at the target shows which is the real
// cluster.
type Overlap struct{ Older, Newer Span }

func (o Overlap) String() string {
	return fmt.Sprintf("two clusters have written to this backup at the same time: generations %s and %s", o.Older, o.Newer)
}

// precedes reports whether the overlap began at or before goal. An overlap affects all later points
// in time, because the surviving writer may be the copy.
func (o Overlap) precedes(goal PointInTime) bool {
	switch {
	case goal.Revision != 0:
		return goal.Revision >= o.Newer.FromRevision
	case !goal.Time.IsZero():
		return !goal.Time.Before(o.Newer.From)
	}
	return true
}

// Overlaps returns the pairs of generations that were written at the same time, newest first. It
// reads headers only for generations whose object names suggest an overlap.
func (h *History) Overlaps(ctx context.Context) (all []Overlap, err error) {
	for i := range h.Generations {
		for j := i + 1; j < len(h.Generations); j++ {
			overlap, ok, err := h.verifiedOverlap(ctx, &h.Generations[j], &h.Generations[i])
			if err != nil {
				return nil, err
			}
			if ok {
				all = append(all, overlap)
			}
		}
	}
	return all, nil
}

// verifiedOverlap is like overlapOf, but also confirms the overlap by reading headers.
func (h *History) verifiedOverlap(ctx context.Context, older, newer *Generation) (overlap Overlap, ok bool, err error) {
	if _, ok := overlapOf(older, newer); !ok {
		return overlap, false, nil
	}
	if err := errors.Join(h.DropStrays(ctx, newer), h.DropStrays(ctx, older)); err != nil {
		return overlap, false, err
	}
	if overlap, ok = overlapOf(older, newer); !ok {
		return overlap, false, nil
	}
	same, err := h.sameRecorder(ctx, older, newer)
	return overlap, !same && err == nil, err
}

// sameRecorder reports whether one Recorder wrote both generations. Such generations overlap by
// design: the process keeps writing the old one until the new one has caught up.
func (h *History) sameRecorder(ctx context.Context, a, b *Generation) (same bool, err error) {
	var headers [2]Header
	for i, g := range []*Generation{a, b} {
		_, headers[i], _, err = h.Archive.NewestAuthentic(ctx, g.Snapshots)
		if err != nil || headers[i].StateOptions == nil || !headers[i].StateOptions.Recorded {
			return false, err
		}
	}
	return headers[0].Run == headers[1].Run, nil
}

// overlapOf reports whether the older generation's log continued after the newer generation began,
// judging by object names only.
func overlapOf(older, newer *Generation) (Overlap, bool) {
	if len(older.Snapshots) == 0 || len(older.Segments) == 0 || len(newer.Snapshots) == 0 {
		return Overlap{}, false
	}
	end := slices.MaxFunc(older.Segments, Object.Compare)
	// If two leaders started the same generation number, the one without segments lost the race.
	rival := older.Number == newer.Number && len(newer.Segments) == 0
	first := newer.Snapshots[0]
	tolerance := maxHandover
	if end.Revision > first.Revision {
		tolerance = 0
	}
	if rival || end.Time.Sub(first.Time) <= tolerance {
		return Overlap{}, false
	}
	a, _ := older.Span()
	b, _ := newer.Span()
	return Overlap{a, b}, true
}

// OverlapError reports that a restore cannot tell which generation belongs to the real cluster.
type OverlapError struct {
	Spans []Span // newest first
	// Reused is set if the generations were written at different times, but each contains the
	// requested revision. It then holds that revision, and is 0 otherwise.
	Reused int64
	// Superseded is set if the generations were written at different times, but the first is superseded by the others.
	Superseded bool
}

func (e *OverlapError) Error() string {
	var list strings.Builder
	for _, s := range e.Spans {
		fmt.Fprintf(&list, "  %s\n", s)
	}
	if e.Superseded {
		return fmt.Sprintf("the newer generation of this backup has a lower revision, so it may come from a cluster "+
			"that was rolled back, emptied or replaced:\n%s"+
			"choose one with --generation NAME; --preview shows what each holds. "+
			"To resolve the conflict permanently, remove the folders of the generations that you do not need", &list)
	}
	if e.Reused != 0 {
		return fmt.Sprintf("revision %d was used more than once, because the cluster was recovered or rolled back:\n%s"+
			"choose one with --generation NAME; --preview shows what each holds", e.Reused, &list)
	}
	return fmt.Sprintf("two clusters have written to this backup at the same time, "+
		"such as the real cluster and a copy of its disk, and their data differs:\n%s"+
		"choose one with --generation NAME; the journal of the real cluster's leader names its generation, "+
		"and --preview shows what each holds. "+
		"To resolve the conflict permanently, remove the folders of the copy's generations", &list)
}

// checkReuse returns an OverlapError if several generations have different data at a revision, unless
// the newest generation is one of them. The revision is then ambiguous, because nothing at the
// target shows which of those generations the cluster continued from.
func (h *History) checkReuse(ctx context.Context, revision int64) error {
	e := &OverlapError{Reused: revision}
	var preferred *Generation
	superseded := false
	for i := range h.Generations {
		g := &h.Generations[i]
		span, restorable := g.Span()
		switch {
		case !restorable:
		case revision < span.FromRevision || revision > span.ToRevision:
			superseded = true
		case !superseded:
			return nil
		case preferred == nil:
			preferred = g
			e.Spans = []Span{span}
		case span.ToRevision > e.Spans[0].FromRevision: // Otherwise the newer generation may simply continue this one.
			same, err := h.sameRecorder(ctx, g, preferred)
			if err != nil {
				return err
			}
			if !same {
				e.Spans = append(e.Spans, span)
			}
		}
	}
	if len(e.Spans) < 2 {
		return nil
	}
	return e
}

// checkSuperseded returns an OverlapError if an older generation supersedes the one that covers a time. The zero
// time stands for the latest state.
func (h *History) checkSuperseded(ctx context.Context, at time.Time) error {
	e := &OverlapError{Superseded: true}
	var chosen *Generation
	for i := range h.Generations {
		g := &h.Generations[i]
		if len(g.Snapshots) == 0 || at.Before(g.Snapshots[0].Time) && !at.IsZero() || chosen != nil && !g.Supersedes(chosen) {
			continue
		}
		if err := h.DropStrays(ctx, g); err != nil {
			return err
		}
		switch span, ok := g.Span(); {
		case !ok:
		case chosen == nil:
			chosen = g
			e.Spans = []Span{span}
		case g.Supersedes(chosen):
			same, err := h.sameRecorder(ctx, g, chosen)
			if err != nil {
				return err
			}
			if !same {
				e.Spans = append(e.Spans, span)
			}
		}
	}
	if len(e.Spans) < 2 {
		return nil
	}
	return e
}

// CheckOverlaps returns an OverlapError if two clusters wrote to the backup at or before goal, if
// goal is an ambiguous revision, or if it lies in a superseded generation.
func (h *History) CheckOverlaps(ctx context.Context, goal PointInTime) error {
	overlaps, err := h.Overlaps(ctx)
	overlaps = slices.DeleteFunc(overlaps, func(o Overlap) bool { return !o.precedes(goal) })
	switch {
	case err != nil:
		return err
	case len(overlaps) == 0 && goal.Revision != 0:
		return h.checkReuse(ctx, goal.Revision)
	case len(overlaps) == 0:
		return h.checkSuperseded(ctx, goal.Time)
	}
	e, later := &OverlapError{}, true
	for i := range h.Generations {
		g := &h.Generations[i]
		if err := h.DropStrays(ctx, g); err != nil {
			return err
		}
		party := slices.ContainsFunc(overlaps, func(o Overlap) bool { return o.Older.Generation == g.Name })
		if span, ok := g.Span(); ok && (later || party) {
			e.Spans = append(e.Spans, span)
		}
		later = later && g.Name != overlaps[len(overlaps)-1].Newer.Generation
	}
	return e
}

// ForkError reports that two segments of one generation have different entries at the same index.
// This happens when a copy of an idle member finds its own last entry in the backup and resumes the
// generation.
type ForkError struct {
	Index      uint64
	One, Other Object
}

func (e *ForkError) Error() string {
	before := PointInTime{Generation: e.One.Generation, Index: min(e.One.First, e.Other.First) - 1}
	return fmt.Sprintf("two clusters have written to this backup at the same time: "+
		"%s and %s have different entries at index %d; the newest point in time before both is --at %s",
		e.One, e.Other, e.Index, before)
}

// CheckContinuity checks that a segment continues the log of the previous segment. last is the
// final entry of that previous segment.
func (h *History) CheckContinuity(before Object, last *raftpb.Entry, object Object, header *Header) error {
	if last == nil || header.Previous == "" || object.First != last.GetIndex()+1 {
		return nil
	}
	key, err := h.Archive.Keys.KeyFor(object, header.Encryption)
	if err == nil && EntryDigest(key, entries.Append(nil, last)) != header.Previous {
		return &ForkError{last.GetIndex(), before, object}
	}
	return err
}

// CheckFork compares a segment's entries with the other segments that end within its range,
// including the previous one. It reads only their headers, each of which has the digest of that
// segment's last entry.
func (h *History) CheckFork(ctx context.Context, before, object Object, log DecodedSegment) error {
	stamped := map[uint64]time.Time{}
	for _, m := range log.Header.Timestamps {
		stamped[m.Index] = m.Time
	}
	compared := map[uint64]bool{}
	segments := h.Generation(object.Generation).Segments
	from := sort.Search(len(segments), func(i int) bool { return segments[i].First >= object.First })
	to := sort.Search(len(segments), func(i int) bool { return segments[i].First > object.Last })
	others := segments[from:to:to]
	if before.Kind == KindSegment {
		others = append(others, before)
	}
	for _, other := range others {
		// Skip the small segments that were merged into this one. Each of them ends at one of this
		// segment's timestamps. Reading them all would defeat the purpose of merging.
		merged := other.Time.Equal(stamped[other.Last])
		outside := other.Last < object.First || other.Last > object.Last
		if merged || outside || compared[other.Last] || other == object {
			continue
		}
		compared[other.Last] = true
		same, err := h.endsWith(ctx, other, log.Entries[other.Last-object.First])
		if err != nil {
			return err
		}
		if !same {
			return &ForkError{other.Last, object, other}
		}
	}
	return nil
}

// endsWith reports whether e may be the last entry of a segment. It returns true if the segment is
// unreadable, because that is no evidence of a fork.
func (h *History) endsWith(ctx context.Context, obj Object, e *raftpb.Entry) (bool, error) {
	if isLogin(e) { // the header's digest covers the login entry before redaction
		return true, nil
	}
	r, err := h.Archive.OpenObject(ctx, obj)
	if unreadable(err) || errors.Is(err, target.ErrNotFound) {
		return true, nil
	}
	if err != nil {
		return false, err
	}
	return r.Header.Digest == "" || r.Header.Digest == DigestOf(r.key, entries.Append(nil, e)), r.Close()
}
