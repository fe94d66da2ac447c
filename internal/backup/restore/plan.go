package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
)

// ErrNoPointInTime indicates that a backup does not cover the requested point in time.
var ErrNoPointInTime = errors.New("the backup does not cover that point in time")

// Plan lists the snapshot and the segments that restore a point in time.
type Plan struct {
	Snapshot backup.Object
	Segments []backup.Object
	Index    uint64 // index of the last entry to apply
	Revision int64  // if not 0, stop at the entry that creates this revision

	history  *backup.History
	needsLog bool // the caller observes the entries, so no later snapshot may replace Snapshot
}

// maxListings limits how many times a generation is listed for one plan, in case the leader keeps
// changing the generation.
const maxListings = 4

// NewPlan selects the objects that restore a point in time. It prefers the newest generation that
// covers the point, because the cluster continued from that generation.
//
// Times are shown in whole seconds, so the time shown for the start of a generation precedes its
// first snapshot. That time selects the snapshot, unless an older generation covers it.
func NewPlan(ctx context.Context, h *backup.History, goal backup.PointInTime) (*Plan, error) {
	p, err := exactPlan(ctx, h, goal)
	if !errors.Is(err, ErrNoPointInTime) {
		return p, err
	}
	for i := range h.Generations {
		span, ok := h.Generations[i].Span()
		if ok && span.From.Truncate(time.Second).Equal(goal.Time) && cmp.Or(goal.Generation, span.Generation) == span.Generation {
			goal.Time = span.From
			return exactPlan(ctx, h, goal)
		}
	}
	return nil, err
}

// exactPlan is NewPlan without the allowance for times in whole seconds.
func exactPlan(ctx context.Context, h *backup.History, goal backup.PointInTime) (*Plan, error) {
	if goal.Generation == "" {
		if err := h.CheckOverlaps(ctx, goal); err != nil {
			return nil, err
		}
	}
	var all []backup.Span // newest first
	for i := range h.Generations {
		g := &h.Generations[i]
		if goal.Generation != "" && goal.Index == 0 && g.Name != goal.Generation {
			continue
		}
		p, err := planWithRelist(ctx, h, g, goal)
		switch {
		case errors.Is(err, ErrNoPointInTime) && len(all) > 0:
			return nil, fmt.Errorf("%w; the backup resumes at %s", err, all[len(all)-1].From.Format(time.RFC3339Nano))
		case err != nil:
			return nil, err
		case p != nil:
			return p, nil
		}
		if span, ok := g.Span(); ok {
			all = append(all, span)
		}
	}
	switch {
	case len(all) == 0 && goal.Generation != "":
		return nil, fmt.Errorf("%w: it has no generation %s with a snapshot; \"kvd backup list\" shows the available generations",
			ErrNoPointInTime, goal.Generation)
	case len(all) == 0:
		return nil, fmt.Errorf("%w: no snapshot has been uploaded completely", backup.ErrNoBackup)
	}
	oldest := all[len(all)-1]
	newest := all[0]
	return nil, fmt.Errorf("%w: it covers %s, revision %d, to %s, revision %d", ErrNoPointInTime,
		oldest.From.Format(time.RFC3339Nano), oldest.FromRevision, newest.To.Format(time.RFC3339Nano), newest.ToRevision)
}

// planWithRelist calls planIn, and retries with a fresh listing if an object is missing. A listing
// taken before or during a merge may be out of date.
func planWithRelist(ctx context.Context, h *backup.History, g *backup.Generation, goal backup.PointInTime) (*Plan, error) {
	for listings := 1; ; listings++ {
		p, err := planIn(ctx, h, g, goal)
		if _, gap := errors.AsType[*backup.GapError](err); !gap && !errors.Is(err, target.ErrNotFound) || listings == maxListings {
			return p, err
		}
		if changed, failed := h.Relist(ctx, g); failed != nil || !changed {
			return nil, cmp.Or(failed, err)
		}
	}
}

// FirstRevision is the revision of an empty keyspace. Its snapshot is stored as revision 0, because it has no key.
const FirstRevision = 1

// planIn returns a plan within one generation, or nil if the generation does not cover goal.
func planIn(ctx context.Context, h *backup.History, g *backup.Generation, goal backup.PointInTime) (_ *Plan, err error) {
	if len(g.Snapshots) > 0 && (goal.Index == 0 || g.Name == goal.Generation) {
		err = h.DropStrays(ctx, g)
	}
	if err != nil || len(g.Snapshots) == 0 { // without a snapshot, the generation cannot be restored
		return nil, err
	}
	end, _ := g.Newest()
	p := &Plan{Index: end.Last, history: h}
	switch {
	case goal.Index != 0:
		if g.Name != goal.Generation || goal.Index < g.Snapshots[0].Last || goal.Index > end.Last {
			return nil, nil
		}
		p.Index = goal.Index
	case goal.Revision != 0:
		if goal.Revision < g.Snapshots[0].Revision || goal.Revision > max(end.Revision, FirstRevision) {
			return nil, nil
		}
		p.Revision = goal.Revision
	case !goal.Time.IsZero():
		if goal.Time.After(end.Time) {
			return nil, fmt.Errorf("%w: the newest point in time before %s is --at %s",
				ErrNoPointInTime, goal, end.Time.Format(time.RFC3339Nano))
		}
		p.Index, err = h.EntryAt(ctx, g, goal.Time)
		if err != nil || p.Index == 0 {
			return nil, err
		}
	}
	p.Snapshot, _ = p.snapshotOf(g)
	p.Segments, err = g.Chain(p.Snapshot, p.Index, p.Revision)
	exact := slices.IndexFunc(g.Snapshots, func(s backup.Object) bool { return s.Revision == p.Revision })
	if hasType[*backup.GapError](err) && p.Revision != 0 && exact >= 0 { // The log before a daily snapshot expires.
		p.Snapshot = g.Snapshots[exact]
		return p, nil
	}
	return p, err
}

// Span returns the range that the plan's generation covers.
func (p *Plan) Span() backup.Span {
	span, _ := p.history.Generation(p.Snapshot.Generation).Span()
	return span
}

// snapshotOf returns the generation's newest snapshot that is not after the plan's end, or false if
// there is none.
func (p *Plan) snapshotOf(g *backup.Generation) (newest backup.Object, ok bool) {
	for _, s := range g.Snapshots {
		// A snapshot at exactly the requested revision is a last resort, because it may include
		// entries after the one that created the revision.
		lastResort := !ok && p.Revision != 0 && s.Revision == p.Revision
		if p.Revision == 0 && s.Last <= p.Index || s.Revision < p.Revision || lastResort {
			newest, ok = s, true
		}
	}
	return newest, ok
}

// replaceSegment handles an error from reading p.Segments[position]. If the segment is damaged or
// has been removed, it changes the plan to use other segments. Otherwise it returns an error.
func (p *Plan) replaceSegment(ctx context.Context, cause error, before backup.Object, position int) (err error) {
	if damage := backup.DamageOf(cause); damage != nil {
		err = p.history.SkipDamaged(damage, before, p.Index, p.Revision)
	} else {
		err = p.history.RelistIfRemoved(ctx, p.Segments[position], cause)
	}
	if err != nil {
		return err
	}
	rest, err := p.history.Generation(before.Generation).Chain(before, p.Index, p.Revision)
	p.Segments = append(p.Segments[:position:position], rest...)
	return err
}

// replaceSnapshot handles an error from reading the plan's snapshot. If the snapshot is damaged or
// has been removed, it changes the plan to use an earlier snapshot and the segments after that one.
// Otherwise it returns an error.
func (p *Plan) replaceSnapshot(ctx context.Context, cause error) (err error) {
	damage := backup.DamageOf(cause)
	if damage == nil {
		if err := p.history.RelistIfRemoved(ctx, p.Snapshot, cause); err != nil {
			return err
		}
	}
	rest := *p.history.Generation(p.Snapshot.Generation)
	rest.Remove(p.Snapshot)
	start := *p
	if p.needsLog {
		start.Index = p.Snapshot.Last
	}
	other, ok := start.snapshotOf(&rest)
	if !ok {
		return cause
	}
	if damage != nil {
		if err := p.history.SkipDamaged(damage, other, p.Index, p.Revision); err != nil {
			return err
		}
	}
	p.Snapshot = other
	p.Segments, err = rest.Chain(other, p.Index, p.Revision)
	return err
}
