package backup

import (
	"context"
	"slices"
	"time"
)

// GenerationInventory summarizes what a generation can restore.
type GenerationInventory struct {
	Spans      []RestorableSpan // oldest first
	Snapshots  int
	Objects    int   // of all kinds
	Bytes      int64 // total size of the objects
	Unreadable int   // damaged, archived, encrypted with another key, or not backup objects
}

// RestorableSpan is a span in which every point in time can be restored.
type RestorableSpan struct {
	Span
	Verified time.Time // time of the generation's newest verification, if it lies in this span
	Gap      *Gap      // the gap after the span, or nil
}

// Gap is a run of lost entries. Retention removes the segments between old snapshots on purpose, so
// those do not count as a gap.
type Gap struct {
	First, Last uint64
	Until       time.Time // start of the next span, or end of the generation
}

// Inventory returns what each generation can restore, newest first. It checks only the headers of
// the snapshots, of the newest verification and of the last segment of each span. Use Verify to
// check the content.
func (h *History) Inventory(ctx context.Context) (all []GenerationInventory, err error) {
	for _, g := range h.Generations {
		held, err := h.inventoryOf(ctx, g)
		if err != nil {
			return nil, err
		}
		all = append(all, held)
	}
	return all, nil
}

func (h *History) inventoryOf(ctx context.Context, g Generation) (held GenerationInventory, err error) {
	for _, obj := range slices.Concat(g.Snapshots, g.Segments, g.Hashes, g.Verifications) {
		held.Objects++
		held.Bytes += obj.Size
	}
	listed := len(g.Snapshots) + len(g.Segments)
	unreadable := func(obj Object) bool {
		ok := false
		if err == nil {
			_, ok, err = h.Archive.Authentic(ctx, obj)
		}
		return !ok
	}
	g.Snapshots = slices.DeleteFunc(slices.Clone(g.Snapshots), unreadable)
	g.Segments = slices.DeleteFunc(slices.Clone(g.Segments), func(obj Object) bool { return obj.Size < MinObjectBytes })
	runs := g.runs()
	for i := 0; i < len(runs) && err == nil; {
		if end := runs[i].end; end.Kind == KindSegment && unreadable(end) {
			g.Segments = slices.DeleteFunc(g.Segments, func(obj Object) bool { return obj == end })
			runs = g.runs()
			continue
		}
		i++
	}
	if err != nil {
		return held, err
	}
	held.Snapshots = len(g.Snapshots)
	held.Unreadable = listed - len(g.Snapshots) - len(g.Segments)
	verification, _, verified, err := h.Archive.NewestAuthentic(ctx, g.Verifications)
	for i, r := range runs {
		s := RestorableSpan{Span: Span{g.Name, r.from.Time, r.end.Time, r.from.Revision, r.end.Revision}, Gap: g.lostAfter(r.end)}
		if s.Gap != nil && i+1 < len(runs) {
			s.Gap.Until = runs[i+1].from.Time
		}
		if verified && r.has(verification.Last) {
			s.Verified = verification.Time
		}
		held.Spans = append(held.Spans, s)
	}
	return held, err
}

// contiguousRun is a stretch of the log without gaps, from a snapshot to the end of an object.
type contiguousRun struct{ from, end Object }

func (r contiguousRun) has(index uint64) bool { return r.from.Last <= index && index <= r.end.Last }

// runs returns the generation's maximal contiguous runs, judging by object names only.
func (g *Generation) runs() (all []contiguousRun) {
	segments := g.Segments
	for _, s := range g.Snapshots {
		if len(all) == 0 || s.Last > all[len(all)-1].end.Last {
			all = append(all, contiguousRun{s, s})
		}
		end := &all[len(all)-1].end
		if end.Before(s) {
			*end = s
		}
		for ; len(segments) > 0 && segments[0].First <= end.Last+1; segments = segments[1:] {
			if end.Before(segments[0]) {
				*end = segments[0]
			}
		}
	}
	return all
}

// Restores reports whether some snapshot and the segments after it lead to index.
func (g *Generation) Restores(index uint64) bool {
	return slices.ContainsFunc(g.runs(), func(r contiguousRun) bool { return r.has(index) })
}

// RestorableUntil returns the newest time that the generation can restore, or zero if there is
// none.
func (g *Generation) RestorableUntil() time.Time {
	runs := g.runs()
	if len(runs) == 0 {
		return time.Time{}
	}
	return runs[len(runs)-1].end.Time
}

// lostAfter returns the gap that follows the end of a run. It returns nil if nothing follows, or if
// the run is a snapshot that retention keeps without its segments.
func (g *Generation) lostAfter(end Object) *Gap {
	next, ok := g.objectAfter(end.Last)
	based := slices.ContainsFunc(g.Snapshots, func(s Object) bool { return next.First <= s.Last+1 && s.Last <= next.Last })
	if !ok || end.Kind == KindSnapshot && based {
		return nil
	}
	gap := newGap(end, next)
	newest, _ := g.Newest()
	return &Gap{gap.First, gap.Last, newest.Time}
}
