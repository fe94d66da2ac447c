package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"kvd/internal/backup/target"
)

// maxStrays limits the search for a generation's end. A generation with more invalid headers than
// this is considered damaged.
const maxStrays = 1000

// ReadHeader returns an object's verified header.
func (a *Archive) ReadHeader(ctx context.Context, obj Object) (Header, error) {
	r, err := a.OpenObject(ctx, obj)
	if err != nil {
		return Header{}, err
	}
	return r.Header, r.Close()
}

// DamageOf returns the DamagedError in err's chain, or nil.
func DamageOf(err error) *DamagedError {
	damage, _ := errors.AsType[*DamagedError](err)
	return damage
}

// unreadable reports whether an error concerns a single object rather than the whole target.
func unreadable(err error) bool {
	_, key := errors.AsType[*KeyError](err)
	return key || DamageOf(err) != nil || errors.Is(err, target.ErrArchived)
}

// DropStrays removes stray files from the end of a generation's listing. A stray is named like an
// object but has no valid header. Without this check, anyone with write access could move the end
// of the backup.
//
// An invalid segment that continues the log stays in the listing. It is more likely a damaged
// segment, which a restore must not skip silently.
func (h *History) DropStrays(ctx context.Context, g *Generation) error {
	if g.straysDropped {
		return nil
	}
	var bad []*DamagedError
	var end uint64 // last index of the newest authentic object, or 0
	for _, obj := range g.NewestFirst() {
		_, err := h.Archive.ReadHeader(ctx, obj)
		damage := DamageOf(err)
		if damage == nil || errors.Is(err, target.ErrUnreadable) {
			if err != nil && !unreadable(err) { // an unreadable object is reported when a restore needs it
				return err
			}
			end = obj.Last
			break
		}
		if bad = append(bad, damage); len(bad) > maxStrays {
			return damage
		}
	}
	for _, damage := range slices.Backward(bad) {
		obj := damage.Object
		if continues := obj.Kind == KindSegment && (obj.First == end || obj.First == end+1); end > 0 && (obj.Last <= end || continues) {
			end = max(end, obj.Last)
			continue
		}
		g.Remove(obj)
		h.Strays = append(h.Strays, damage)
	}
	g.straysDropped = true
	return nil
}

// Remove drops an object from the listing. It copies the slices, so copies of the Generation are
// not affected.
func (g *Generation) Remove(object Object) {
	same := func(obj Object) bool {
		return obj.Kind == object.Kind && obj.Last == object.Last && obj.Name() == object.Name()
	}
	g.Segments = slices.DeleteFunc(slices.Clone(g.Segments), same)
	g.Snapshots = slices.DeleteFunc(slices.Clone(g.Snapshots), same)
}

// Relist refreshes a generation's listing and reports whether it changed. Listings go out of date
// because the leader removes small segments after it has merged them.
func (h *History) Relist(ctx context.Context, g *Generation) (changed bool, err error) {
	fresh := Generation{Name: g.Name, Number: g.Number, floor: g.floor}
	if err := fresh.List(ctx, h.Archive); err != nil {
		return false, err
	}
	for _, damage := range slices.Concat(h.Damaged, h.Strays) {
		fresh.Remove(damage.Object)
	}
	changed = !slices.Equal(g.Segments, fresh.Segments) || !slices.Equal(g.Snapshots, fresh.Snapshots)
	*g = fresh
	return changed, nil
}

// RelistIfRemoved handles an error from reading an object. If the object has been removed since the listing,
// it refreshes the listing and returns nil. Otherwise it returns cause.
func (h *History) RelistIfRemoved(ctx context.Context, obj Object, cause error) error {
	if !errors.Is(cause, target.ErrNotFound) {
		return cause
	}
	g := h.Generation(obj.Generation)
	if _, err := h.Relist(ctx, g); err != nil {
		return err
	}
	if slices.Contains(g.Segments, obj) || slices.Contains(g.Snapshots, obj) {
		return cause
	}
	return nil
}

// Generation returns the named generation, which must exist.
func (h *History) Generation(name string) *Generation {
	return &h.Generations[slices.IndexFunc(h.Generations, func(g Generation) bool { return g.Name == name })]
}

// SkipDamaged drops a damaged object from the history if a restore can do without it. The remaining
// segments must still lead from the given starting object to index, or to revision if that is not
// 0. Otherwise SkipDamaged returns an error that wraps damage and names the newest point in time
// that can be restored.
func (h *History) SkipDamaged(damage *DamagedError, from Object, index uint64, revision int64) error {
	g := h.Generation(damage.Object.Generation)
	rest := *g
	rest.Remove(damage.Object)
	segments, err := rest.Chain(from, index, revision)
	end := LastOf(from, segments)
	if gap, ok := errors.AsType[*GapError](err); ok {
		end = gap.Before
	}
	if reached := end.Last >= index || revision != 0 && end.Revision >= revision; err != nil || !reached {
		return fmt.Errorf("%w; no other object has the same entries, and the newest point in time before it is --at %s",
			damage, PointInTime{Generation: rest.Name, Index: end.Last})
	}
	*g = rest
	h.Damaged = append(h.Damaged, damage)
	return nil
}
