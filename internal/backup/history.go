package backup

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"time"

	"kvd/internal/backup/target"
)

// ErrNoBackup indicates that a target holds nothing that can be restored.
var ErrNoBackup = errors.New("there is no backup that can be restored")

// IdentityName is the name of the object that records which cluster owns a target.
const IdentityName = target.IdentityName

// Identity is the content of the IdentityName object.
type Identity struct {
	Format  int       `json:"format"`
	Cluster string    `json:"cluster"`
	HostID  string    `json:"machine,omitempty"` // see hostIDOf in package ship
	Created time.Time `json:"created"`           // when the target was claimed; in a rebuilt identity, the time of the newest object
	// Bootstrapped is the cluster's bootstrap time, or zero if the writer of the identity had none.
	Bootstrapped time.Time `json:"bootstrapped,omitzero"`
}

// FormatVersion is the version of the target's layout that this package reads and writes.
const FormatVersion = 1

// ReadIdentity reads a target's identity. It returns target.ErrNotFound if there is none.
func ReadIdentity(ctx context.Context, at target.Target) (id Identity, err error) {
	from, err := at.Open(ctx, IdentityName)
	if err != nil {
		return id, err
	}
	defer func() { err = errors.Join(err, from.Close()) }()
	text, err := io.ReadAll(io.LimitReader(from, 64<<10))
	if err != nil {
		return id, fmt.Errorf("read %s: %w", IdentityName, err)
	}
	if err := json.Unmarshal(text, &id); err != nil || id.Cluster == "" {
		return id, fmt.Errorf("%s is damaged: it does not name a cluster; delete only that file from the backup target, "+
			"and kvd will identify the cluster from the backup's other objects", IdentityName)
	}
	if id.Format > FormatVersion {
		return id, fmt.Errorf("%s has format %d, which this version does not support; use a newer kvd", IdentityName, id.Format)
	}
	return id, nil
}

// History is a listing of the generations and objects at a target. Planning and restoring update
// it, so it is not safe for concurrent use.
type History struct {
	Cluster     string          // the writer of the newest generation; Archive has the identity
	Generations []Generation    // newest first
	Damaged     []*DamagedError // damaged objects that a restore replaced with redundant ones
	Strays      []*DamagedError // ignored files that are merely named like backup objects

	Archive Archive
}

// Generation is a run of the log together with its snapshots. The run is contiguous unless objects
// have been lost or have expired.
type Generation struct {
	Name          string
	Snapshots     []Object // in log order, like Segments
	Segments      []Object
	Hashes        []Object // hashes of the cluster's keys
	Verifications []Object // records of successful test restores

	Number        int
	straysDropped bool   // see History.DropStrays
	floor         uint64 // List omits what a restore from the snapshot at this index does not need
}

// Open lists the target at url. An encrypted backup requires keys.
func Open(ctx context.Context, url string, keys Keys) (*History, error) {
	at, err := target.Parse(url)
	if err != nil {
		return nil, AsAccessError(err)
	}
	h, err := List(ctx, at, keys)
	if errors.Is(err, os.ErrPermission) {
		h, err = listAsOwner(ctx, url, at, keys, err)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", target.DisplayURL(url), err)
	}
	return h, nil
}

// OpenWithKeyFile is like Open, with the keys in keyFile unless that is empty.
func OpenWithKeyFile(ctx context.Context, url, keyFile string) (*History, error) {
	keys, err := ReadKeys(keyFile)
	if err != nil {
		return nil, err
	}
	return Open(ctx, url, keys)
}

// Range returns the oldest and newest times that can be restored. There may be gaps between
// generations.
func (h *History) Range() (from, to time.Time) {
	for i := range h.Generations {
		if span, ok := h.Generations[i].Span(); ok {
			from, to = span.From, cmp.Or(to, span.To)
		}
	}
	return from, to
}

// List returns the history of a target.
func List(ctx context.Context, at target.Target, keys Keys) (*History, error) {
	return newHistory(ctx, at, keys, listGenerations)
}

// OpenForHash is like Open, but lists only what the verification of the named hash reads: the last
// snapshot before it, and the later objects of its generation. The history has no other hash.
func OpenForHash(ctx context.Context, url string, keys Keys, name string) (*History, error) {
	hash, ok := ParseName(name)
	if !ok {
		return nil, fmt.Errorf("%q: %w", name, ErrNoHash)
	}
	at, err := target.Parse(url)
	if err != nil {
		return nil, AsAccessError(err)
	}
	return newHistory(ctx, at, keys, func(ctx context.Context, at target.Target) ([]Generation, error) {
		g := Generation{Name: hash.Generation}
		snapshots, err := ListSnapshots(ctx, at, g.Name)
		if err != nil {
			return nil, err
		}
		for _, obj := range snapshots {
			if obj.Last <= hash.Last {
				g.floor = obj.Last
			}
		}
		err = g.List(ctx, at)
		g.Hashes = []Object{hash}
		return []Generation{g}, err
	})
}

func newHistory(
	ctx context.Context, at target.Target, keys Keys, list func(context.Context, target.Target) ([]Generation, error),
) (*History, error) {
	at = accessTarget{at}
	id, err := ReadIdentity(ctx, at)
	lost := errors.Is(err, target.ErrNotFound) || errors.Is(err, target.ErrArchived)
	if err != nil && !lost {
		return nil, err
	}
	h := &History{Archive: Archive{at, id.Cluster, keys}}
	h.Generations, err = list(ctx, at)
	if err != nil {
		return nil, err
	}
	// If two leaders started the same generation number, prefer the generation that has segments.
	slices.SortStableFunc(h.Generations, func(a, b Generation) int {
		return cmp.Or(cmp.Compare(b.Number, a.Number), cmp.Compare(min(len(b.Segments), 1), min(len(a.Segments), 1)))
	})
	return h, h.identify(ctx)
}

// identify sets Cluster from the newest readable object. That object also stands in for an identity that a
// lifecycle rule has removed or archived. The identity is the oldest object, so such rules affect it first.
func (h *History) identify(ctx context.Context) error {
	var archived error
	for i := range h.Generations {
		header, err := h.Archive.PeekHeader(ctx, &h.Generations[i])
		switch {
		case errors.Is(err, target.ErrArchived):
			archived = cmp.Or(archived, err)
		case err != nil:
			return err
		case header.Cluster != "":
			h.Archive.Cluster = cmp.Or(h.Archive.Cluster, header.Cluster)
			h.Cluster = header.Writer()
			return nil
		}
	}
	h.Cluster = h.Archive.Cluster
	if h.Cluster != "" {
		return nil
	}
	return cmp.Or(archived,
		fmt.Errorf("%w: %s does not exist; specify the URL from the cluster's backup option", ErrNoBackup, IdentityName))
}

// BelongsTo reports whether a cluster began the backup, or has written one of its generations.
func (h *History) BelongsTo(ctx context.Context, cluster string) (bool, error) {
	found := cluster == h.Cluster || cluster == h.Archive.Cluster
	for i := 0; i < len(h.Generations) && !found; i++ {
		header, err := h.Archive.PeekHeader(ctx, &h.Generations[i])
		if err != nil && !errors.Is(err, target.ErrArchived) {
			return false, err
		}
		found = header.Writer() == cluster
	}
	return found, nil
}

// Newest returns the snapshot or segment with the highest last index, breaking ties by time. It
// returns false if there is none.
func (g *Generation) Newest() (newest Object, ok bool) {
	for _, obj := range slices.Concat(g.Snapshots, g.Segments) {
		if !ok || !obj.Before(newest) {
			newest, ok = obj, true
		}
	}
	return newest, ok
}

// NewestFirst returns the snapshots and segments in descending order of their last index.
func (g *Generation) NewestFirst() []Object {
	all := slices.Concat(g.Snapshots, g.Segments)
	slices.SortFunc(all, func(a, b Object) int { return b.Compare(a) })
	return all
}

// LastOf returns the last of the segments. If there are none, it returns its first argument.
func LastOf(from Object, segments []Object) Object {
	if len(segments) == 0 {
		return from
	}
	return segments[len(segments)-1]
}

// GapError reports that entries are missing from a backup.
type GapError struct {
	Generation  string
	First, Last uint64 // indexes of the missing entries
	Before      Object // the object before the gap
	After       Object // the object after the gap
}

func newGap(before, after Object) *GapError {
	last := after.First - 1
	if after.Kind == KindSnapshot {
		last = after.Last // a snapshot has the state after its entry, but not the entry itself
	}
	return &GapError{before.Generation, before.Last + 1, last, before, after}
}

func (e *GapError) Error() string {
	return fmt.Sprintf("entries %d to %d are missing from the backup, between %s and %s: they expired or were lost; "+
		"the newest point in time before the gap is --at %s",
		e.First, e.Last, e.Before, e.After, PointInTime{Generation: e.Generation, Index: e.Before.Last})
}

// Chain returns the segments that lead from the end of an object to index, or to revision if that
// is not 0. It returns a GapError if entries are missing on the way.
func (g *Generation) Chain(from Object, index uint64, revision int64) (segments []Object, err error) {
	before := from
	for _, obj := range g.Segments {
		switch {
		case before.Last >= index, revision != 0 && before.Revision >= revision:
			return segments, nil
		case obj.Last <= before.Last:
			continue // adds no new entries
		case obj.First > before.Last+1:
			return nil, newGap(before, obj)
		}
		segments = append(segments, obj)
		before = obj
	}
	if before.Last < index || revision != 0 && before.Revision < revision {
		if next, ok := g.objectAfter(before.Last); ok { // a later snapshot, without the segments that lead to it
			return nil, newGap(before, next)
		}
	}
	return segments, nil
}

// objectAfter returns the object that contains the entry after index or, if that entry is missing,
// the next object. It returns false if nothing follows index.
func (g *Generation) objectAfter(index uint64) (next Object, ok bool) {
	for _, obj := range slices.Concat(g.Segments, g.Snapshots) {
		if obj.Last > index && (!ok || obj.First < next.First) {
			next, ok = obj, true
		}
	}
	return next, ok
}

// gapAfter returns a GapError if the given time falls into a gap that follows index. The state at
// such a time is unknown.
func (g *Generation) gapAfter(index uint64, at time.Time) error {
	next, ok := g.objectAfter(index)
	if !ok || next.Kind == KindSegment && next.First <= index+1 {
		return nil
	}
	var before Object
	for _, obj := range slices.Concat(g.Snapshots, g.Segments) {
		if obj.Last != index {
			continue
		}
		before = obj
		if obj.Time.Equal(at) {
			return nil
		}
	}
	return newGap(before, next)
}

// KeysHash is the hash of a cluster's keys, as the HashKV RPC reports it.
type KeysHash struct {
	Revision  int64  `json:"revision"`
	Compacted int64  `json:"compacted"`
	Hash      uint32 `json:"hash"`
}

// ErrNoHash indicates that a backup cannot be verified yet.
var ErrNoHash = errors.New("the cluster has not uploaded a hash to compare the backup with; " +
	"the leader uploads one within minutes of the first snapshot, and then once a day")

// NewestHash returns the newest hash that the cluster has uploaded. It returns ErrNoHash if there
// is no hash, or if the newest one is older than every snapshot of its generation.
func (h *History) NewestHash(ctx context.Context) (Object, KeysHash, error) {
	for i := range h.Generations {
		g := &h.Generations[i]
		if err := h.DropStrays(ctx, g); err != nil {
			return Object{}, KeysHash{}, err
		}
		end, _ := g.Newest()
		for _, obj := range slices.Backward(g.Hashes) {
			if len(g.Snapshots) == 0 {
				break
			}
			if obj.Last < g.Snapshots[0].Last {
				return obj, KeysHash{}, ErrNoHash
			}
			header, err := h.Archive.ReadHeader(ctx, obj)
			switch damage := DamageOf(err); {
			case damage != nil && obj.Last > end.Last:
				h.Strays = append(h.Strays, damage)
			case err != nil:
				return obj, KeysHash{}, err
			case header.Hash == nil:
				return obj, KeysHash{}, &DamagedError{obj, "its header lacks the hash"}
			default:
				return obj, *header.Hash, nil
			}
		}
	}
	return Object{}, KeysHash{}, ErrNoHash
}
