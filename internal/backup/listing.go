package backup

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"kvd/internal/backup/target"
)

// GenerationsAt returns a target's generations, newest first, without listing their objects.
func GenerationsAt(ctx context.Context, at target.Target) (all []Generation, err error) {
	folders, err := at.List(ctx, "")
	if err != nil {
		return nil, fmt.Errorf("list the target: %w", err)
	}
	for _, f := range folders {
		if name, number, ok := ParseGeneration(f.Name); ok {
			all = append(all, Generation{Name: name, Number: number})
		}
	}
	slices.SortFunc(all, func(a, b Generation) int {
		return cmp.Or(cmp.Compare(b.Number, a.Number), strings.Compare(b.Name, a.Name))
	})
	return all, nil
}

// listGenerations is like GenerationsAt, but also lists the objects of each generation.
func listGenerations(ctx context.Context, at target.Target) ([]Generation, error) {
	all, err := GenerationsAt(ctx, at)
	for i := 0; i < len(all) && err == nil; i++ {
		err = all[i].List(ctx, at)
	}
	return all, err
}

// Walk calls visit, in any order, for the objects of a generation whose names sort after the given one.
func Walk(ctx context.Context, at target.Target, generation, after string, visit func(Object) error) error {
	var stopped error
	err := at.Walk(ctx, generation, after, func(o target.Object) error {
		if obj, ok := parseObjectName(generation, o.Name, o.Size); ok {
			stopped = visit(obj)
		}
		return stopped
	})
	if err != nil && stopped == nil {
		return fmt.Errorf("list %s: %w", generation, err)
	}
	return stopped
}

// ListSnapshots returns a generation's snapshots in log order. Their names sort last, so a bucket sends
// no others.
func ListSnapshots(ctx context.Context, at target.Target, generation string) (all []Object, err error) {
	err = Walk(ctx, at, generation, string(KindSnapshot), func(obj Object) error {
		all = append(all, obj)
		return nil
	})
	slices.SortFunc(all, Object.Compare)
	// Retention would take a repeated name for a second snapshot of that day, and remove it.
	return slices.CompactFunc(all, func(a, b Object) bool { return a.Name() == b.Name() }), err
}

// HasSnapshot reports whether any generation at a target has a snapshot.
func HasSnapshot(ctx context.Context, at target.Target) (bool, error) {
	all, err := GenerationsAt(ctx, at)
	if err != nil {
		return false, err
	}
	for _, g := range all {
		if snapshots, err := ListSnapshots(ctx, at, g.Name); err != nil || len(snapshots) > 0 {
			return len(snapshots) > 0, err
		}
	}
	return false, nil
}

// List fills in the generation's objects from their names. Its memory grows with the target, so a member
// must use ListRecent or Walk instead.
func (g *Generation) List(ctx context.Context, at target.Target) error {
	defer g.Sort()
	return Walk(ctx, at, g.Name, "", func(obj Object) error {
		needed := obj.Last > g.floor || (obj.Last == g.floor && obj.Kind != KindSegment)
		if needed || g.floor == 0 {
			g.Add(obj)
		}
		return nil
	})
}

// recentSegments is the number of segments that ListRecent keeps. It exceeds a day's worth at the usual
// rate, and so the number between two snapshots.
const recentSegments = 20_000

// ListRecent is like List, but its memory does not grow with the number of segments. It keeps the newest
// ones, and replaces each unbroken run of older ones with a Folded placeholder, which shows what can be
// restored but cannot be read. It skips the hashes, and the segments that begin before the index first.
func (g *Generation) ListRecent(ctx context.Context, at target.Target, first uint64) error {
	var runs []Object
	trim := func() {
		slices.SortFunc(g.Segments, Object.Compare)
		older := max(len(g.Segments)-recentSegments, 0)
		runs = fold(append(runs, g.Segments[:older]...))
		g.Segments = slices.Delete(g.Segments, 0, older)
	}
	err := Walk(ctx, at, g.Name, fmt.Sprintf("%s-%020d", KindSegment, first), func(obj Object) error {
		g.Add(obj)
		if len(g.Segments) >= recentSegments*3/2 {
			trim()
		}
		return nil
	})
	trim()
	g.Segments = append(g.Segments, runs...)
	g.Sort()
	return err
}

// fold replaces each unbroken run of segments with a placeholder, in place. If there are more than
// recentSegments runs, as in the middle of a long unsorted listing, it also joins the oldest ones. That
// can hide an old gap, but never invents one.
func fold(segments []Object) []Object {
	slices.SortFunc(segments, compareSegments)
	runs := segments[:0]
	for _, obj := range segments {
		obj.Folded = true
		switch n := len(runs); {
		case obj.Size < MinObjectBytes:
		case n > 0 && obj.First <= runs[n-1].Last+1:
			runs[n-1] = join(runs[n-1], obj)
		default:
			runs = append(runs, obj)
		}
	}
	excess := max(len(runs)-recentSegments, 0)
	for i := range excess {
		runs[i+1] = join(runs[i], runs[i+1])
	}
	return slices.Delete(runs, 0, excess)
}

// join returns a placeholder that spans two others.
func join(a, b Object) Object {
	if b.Before(a) {
		a, b = b, a
	}
	b.First = min(a.First, b.First)
	b.Size += a.Size
	return b
}

// Add adds an object to the listing. The caller must call Sort after the last one.
func (g *Generation) Add(obj Object) {
	switch obj.Kind {
	case KindSnapshot:
		g.Snapshots = append(g.Snapshots, obj)
	case KindHash:
		g.Hashes = append(g.Hashes, obj)
	case KindVerification:
		g.Verifications = append(g.Verifications, obj)
	case KindSegment:
		g.Segments = append(g.Segments, obj)
	}
}

// Sort puts the listing in log order. It drops repeated segments, which would make each other look
// redundant.
func (g *Generation) Sort() {
	for _, all := range [][]Object{g.Snapshots, g.Hashes, g.Verifications} {
		slices.SortFunc(all, Object.Compare)
	}
	slices.SortFunc(g.Segments, compareSegments)
	g.Segments = slices.CompactFunc(g.Segments, func(a, b Object) bool { return compareSegments(a, b) == 0 })
}

// compareSegments orders segments by their first index. Among those that start at the same index, the
// longest comes first, so that Chain skips the others.
func compareSegments(a, b Object) int {
	if a.First != b.First {
		return cmp.Compare(a.First, b.First)
	}
	return cmp.Or(b.Compare(a), cmp.Compare(a.Revision, b.Revision))
}
