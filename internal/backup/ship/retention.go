package ship

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sort"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
)

// Retention specifies how long backups are kept. It counts only UTC days on which something was
// uploaded, and never consults a clock. A cluster therefore keeps its backups even if it was shut
// down for a year or its clock jumps.
type Retention struct {
	All   int // days kept in full, counted back from the newest backup; 0 disables all removal
	Daily int // days for which the last snapshot is kept, counted likewise
}

// expired returns the objects that may be removed: segments from newest to oldest, then snapshots
// from oldest to newest. If they are removed in this order, what remains is restorable even if the
// removal is interrupted.
//
// The newest day of the newest restorable generation is always kept. Only an object with an
// authentic header can make another object expired or redundant. Objects that are not authentic
// still expire by age. A generation that supersedes the newest one is kept in full.
func (r Retention) expired(generations []backup.Generation, authentic func(backup.Object) bool) []backup.Object {
	if r.All <= 0 {
		return nil
	}
	var segments, snapshots []backup.Object
	days := calendar{authentic: authentic, counted: map[time.Time]bool{}, tried: map[time.Time]int{}}
	daily := map[time.Time]bool{} // days for which a snapshot is kept
	newest := slices.IndexFunc(generations, func(g backup.Generation) bool { return slices.ContainsFunc(g.Snapshots, authentic) })
	for i := range generations {
		g := &generations[i]
		if newest >= 0 && i > newest && g.Supersedes(&generations[newest]) {
			continue
		}
		if len(g.Snapshots) == 0 {
			if i > 0 { // an abandoned generation never gets a snapshot, so its segments are useless
				segments = append(segments, g.Segments...)
			}
			continue
		}
		ages := days.agesOf(g)
		base := r.base(g, ages, authentic)
		segments = append(segments, r.expiredSegments(g, ages, base.Last, authentic)...)
		for _, obj := range slices.Backward(g.Snapshots) {
			if obj.Before(base) && (ages[obj.Name()] > r.Daily || daily[dayOf(obj)]) {
				snapshots = append(snapshots, obj)
				continue
			}
			daily[dayOf(obj)] = daily[dayOf(obj)] || authentic(obj)
		}
	}
	slices.Reverse(snapshots)
	return append(segments, snapshots...)
}

// expiredSegments returns a generation's removable segments, hashes and verifications. base is the
// index from which the log is kept in full.
func (r Retention) expiredSegments(
	g *backup.Generation, ages map[string]int, base uint64, authentic func(backup.Object) bool,
) []backup.Object {
	old := redundantSegments(g, authentic)
	merged := map[string]bool{}
	for _, obj := range old {
		merged[obj.Name()] = true
	}
	for _, obj := range slices.Backward(g.Segments) {
		if obj.Last <= base && (obj.Last < g.Snapshots[0].Last || ages[obj.Name()] > r.All) && !merged[obj.Name()] {
			old = append(old, obj)
		}
	}
	for _, obj := range slices.Concat(g.Hashes, g.Verifications) {
		if obj.Last < base {
			old = append(old, obj)
		}
	}
	return old
}

// base returns the snapshot from which the generation is kept in full. If no day is kept in full,
// it returns a placeholder beyond all entries.
func (r Retention) base(g *backup.Generation, ages map[string]int, authentic func(backup.Object) bool) backup.Object {
	first := uint64(math.MaxUint64)
	for _, obj := range slices.Concat(g.Snapshots, g.Segments) {
		if age, counts := ages[obj.Name()]; counts && age <= r.All {
			first = min(first, obj.First)
		}
	}
	if first == math.MaxUint64 {
		return backup.Object{Last: first}
	}
	base := g.Snapshots[0]
	for _, s := range g.Snapshots {
		// The snapshots of an idle cluster all have the same index, and differ only in age.
		if s.Last <= first && (s.Last > base.Last || ages[s.Name()] > r.All) && authentic(s) {
			base = s
		}
	}
	return base
}

// dayOf returns the UTC day on which the object was written.
func dayOf(obj backup.Object) time.Time { return obj.Time.UTC().Truncate(24 * time.Hour) }

// maxChecksPerDay limits the headers that are read to find an authentic object for a day.
const maxChecksPerDay = 8

// calendar counts the days that have authentic objects, starting from the newest generation.
type calendar struct {
	authentic func(backup.Object) bool
	counted   map[time.Time]bool
	tried     map[time.Time]int // objects of each day that were not authentic
}

// agesOf returns the age of each snapshot and segment of a generation, by name. To compute an
// object's age, take the objects that follow it in the log and count the days on which they were
// written, excluding the object's own day. Objects that precede every authentic snapshot add no
// days, because data that cannot be restored must not make anything expire.
func (c calendar) agesOf(g *backup.Generation) map[string]int {
	all := g.NewestFirst()
	first := slices.IndexFunc(g.Snapshots, c.authentic)
	ages := make(map[string]int, len(all))
	for _, obj := range all {
		if obj.Last < g.Snapshots[0].Last {
			break
		}
		if day := dayOf(obj); first >= 0 && obj.Last >= g.Snapshots[first].Last && !c.counted[day] && c.tried[day] < maxChecksPerDay {
			if c.authentic(obj) {
				c.counted[day] = true
			} else {
				c.tried[day]++
			}
		}
		ages[obj.Name()] = len(c.counted) - 1
	}
	return ages
}

const (
	// pruneBatch is the number of objects that are judged at once. A run holds two batches.
	pruneBatch = 4000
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
			"if access is denied, grant permission to delete them, or set backup-keep-all=0 if something else removes them",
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
	s := sweep{archive: at, rule: rule, batch: pruneBatch}
	err = s.run(ctx)
	if errors.Is(err, errListingsDisagree) { // A snapshot may have been uploaded meanwhile.
		err = s.run(ctx)
	}
	return s.removed, err
}

var errListingsDisagree = errors.New("two listings of the target disagree")

// sweep applies a retention rule without holding a whole listing, which may come in any order.
//
// A first pass reduces each generation to an outline, which determines the age of every object and the
// snapshot from which the log is kept. A second pass judges the other objects in batches, each together
// with the outlines. The outlines' own objects, which include the snapshots, are removed last.
//
// A small segment is seen to be redundant only in the same batch as its merged segment. The last batch
// therefore has the newest objects, where merges happen.
type sweep struct {
	archive backup.Archive
	rule    Retention
	batch   int

	outlines []backup.Generation // newest first
	position map[string]int      // of each generation in outlines
	outlined map[backup.Object]bool
	removed  int
}

func (s *sweep) run(ctx context.Context) (err error) {
	s.outlines, err = backup.GenerationsAt(ctx, s.archive)
	if err != nil {
		return err
	}
	s.position = map[string]int{}
	s.outlined = map[backup.Object]bool{}
	for i := range s.outlines {
		s.position[s.outlines[i].Name] = i
		if err := s.outline(ctx, &s.outlines[i]); err != nil {
			return err
		}
	}
	var pending []backup.Object
	visit := func(obj backup.Object) error {
		if obj.Kind == backup.KindSegment && len(s.outlines[s.position[obj.Generation]].Segments) == 0 {
			return fmt.Errorf("%w about %s", errListingsDisagree, obj)
		}
		if !s.outlined[obj] {
			pending = append(pending, obj)
		}
		if len(pending) < 2*s.batch {
			return nil
		}
		slices.SortFunc(pending, func(a, b backup.Object) int {
			return cmp.Or(cmp.Compare(s.position[a.Generation], s.position[b.Generation]), b.Compare(a))
		})
		older := pending[s.batch:]
		pending = pending[:s.batch]
		return s.remove(ctx, older, s.outlined)
	}
	for _, g := range s.outlines {
		if err := s.walk(ctx, &g, visit); err != nil {
			return err
		}
	}
	return s.remove(ctx, pending, nil)
}

// walk visits a generation's objects other than its snapshots, and fails unless those are the ones in g. They are
// listed last, so this also detects a listing that ends early.
func (s *sweep) walk(ctx context.Context, g *backup.Generation, visit func(backup.Object) error) error {
	listed := map[string]bool{}
	err := backup.Walk(ctx, s.archive, g.Name, "", func(obj backup.Object) error {
		if obj.Kind != backup.KindSnapshot {
			return visit(obj)
		}
		listed[obj.Name()] = true
		return nil
	})
	isUnlisted := func(obj backup.Object) bool { return !listed[obj.Name()] }
	if err == nil && (len(listed) != len(g.Snapshots) || slices.ContainsFunc(g.Snapshots, isUnlisted)) {
		return fmt.Errorf("%w about the snapshots of %s", errListingsDisagree, g.Name)
	}
	return err
}

// outline fills in a generation's snapshots, and the newest segments of each day between two snapshots.
// The calendar reads no others. If any segment needs a certain snapshot, then so does one of these.
func (s *sweep) outline(ctx context.Context, g *backup.Generation) (err error) {
	g.Snapshots, err = backup.ListSnapshots(ctx, s.archive, g.Name)
	if err != nil {
		return err
	}
	type period struct {
		snapshots int // how many precede it
		day       time.Time
	}
	newest := map[period][]backup.Object{}
	err = s.walk(ctx, g, func(obj backup.Object) error {
		if obj.Kind == backup.KindSegment {
			p := period{sort.Search(len(g.Snapshots), func(i int) bool { return g.Snapshots[i].Last > obj.First }), dayOf(obj)}
			at, _ := slices.BinarySearchFunc(newest[p], obj, backup.Object.Compare)
			all := slices.Insert(newest[p], at, obj)
			newest[p] = slices.Delete(all, 0, max(len(all)-maxChecksPerDay, 0))
		}
		return nil
	})
	for _, all := range newest {
		g.Segments = append(g.Segments, all...)
	}
	for _, obj := range slices.Concat(g.Snapshots, g.Segments) {
		s.outlined[obj] = true
	}
	return err
}

// remove removes the expired objects of a batch and of the outlines, except for the spared ones.
func (s *sweep) remove(ctx context.Context, batch []backup.Object, spared map[backup.Object]bool) (err error) {
	generations := slices.Clone(s.outlines)
	for i := range generations {
		generations[i].Segments = slices.Clone(generations[i].Segments)
	}
	for _, obj := range batch {
		generations[s.position[obj.Generation]].Add(obj)
	}
	for i := range generations {
		generations[i].Sort()
	}
	verdicts := map[backup.Object]bool{} // not kept for the next batch, because a run can take hours
	old := s.rule.expired(generations, func(obj backup.Object) bool {
		if _, asked := verdicts[obj]; !asked && err == nil {
			_, verdicts[obj], err = s.archive.Authentic(ctx, obj)
		}
		return verdicts[obj]
	})
	if err != nil {
		return err
	}
	for _, obj := range old {
		if spared[obj] {
			continue
		}
		if err := cmp.Or(s.archive.Remove(ctx, obj.Name()), ctx.Err()); err != nil {
			return fmt.Errorf("remove %s: %w", obj, err)
		}
		s.removed++
	}
	return nil
}
