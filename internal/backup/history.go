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
	"strings"
	"time"

	"kvd/internal/backup/target"
)

// ErrNoBackup says that nothing at a target can be restored.
var ErrNoBackup = errors.New("there is no backup that can be restored")

// identityName is the object that says whose backups lie at a target.
const identityName = "kvd-backup.json"

// identity is its content.
type identity struct {
	Format  int       `json:"format"`
	Cluster string    `json:"cluster"`
	HostID  string    `json:"machine,omitempty"` // which the cluster had for itself; see machineOf
	Created time.Time `json:"created"`
}

const format = 1

// identityAt reads whose backups lie at a target; target.ErrNotFound if there are none.
func identityAt(ctx context.Context, at target.Target) (id identity, err error) {
	from, err := at.Open(ctx, identityName)
	if err != nil {
		return id, err
	}
	defer func() { err = errors.Join(err, from.Close()) }()
	text, err := io.ReadAll(io.LimitReader(from, 64<<10))
	if err != nil {
		return id, fmt.Errorf("read %s: %w", identityName, err)
	}
	if err := json.Unmarshal(text, &id); err != nil || id.Cluster == "" {
		return id, fmt.Errorf("%s is damaged: it does not name a cluster", identityName)
	}
	if id.Format > format {
		return id, fmt.Errorf("%s has format %d, which this version does not know; use a newer kvd", identityName, id.Format)
	}
	return id, nil
}

// History is what lies at a target, by the names of its parts.
type History struct {
	Cluster     string
	Generations []Generation    // the newest first
	Damaged     []*DamagedError // parts that were found to be damaged, and that others took the place of
	Strays      []*DamagedError // files that are named like parts and are none

	at archive
}

// Generation is an unbroken run of the log, as far as no part is missing.
type Generation struct {
	Name          string
	Snapshots     []Part // in the order of the log, as the log parts
	Logs          []Part
	Hashes        []Part // that the cluster had
	Verifications []Part // that it can be restored

	number        int
	straysDropped bool // its end is a true part; see dropStrays
}

// Open reads what lies at the target that a URL names. Keys are needed if it is encrypted.
func Open(ctx context.Context, url string, keys Keys) (*History, error) {
	at, err := target.Parse(url)
	if err != nil {
		return nil, err
	}
	h, err := List(ctx, at, keys)
	if errors.Is(err, os.ErrPermission) {
		h, err = listAsOwner(ctx, url, at, keys, err)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", target.Shown(url), err)
	}
	return h, nil
}

// Range returns the oldest and the newest moment that can be restored. Between two
// generations there may be some that cannot.
func (h *History) Range() (from, to time.Time) {
	for i := range h.Generations {
		if span, ok := h.Generations[i].span(); ok {
			from, to = span.From, cmp.Or(to, span.To)
		}
	}
	return from, to
}

// List reads what lies at a target.
func List(ctx context.Context, at target.Target, keys Keys) (*History, error) {
	id, err := identityAt(ctx, at)
	lost := errors.Is(err, target.ErrNotFound) || errors.Is(err, target.ErrArchived)
	if err != nil && !lost {
		return nil, err
	}
	h := &History{at: archive{at, id.Cluster, keys}}
	if h.Generations, err = listGenerations(ctx, at); err != nil {
		return nil, err
	}
	// Of two leaders that began at once, the one that went on counts.
	slices.SortStableFunc(h.Generations, func(a, b Generation) int {
		return cmp.Or(cmp.Compare(b.number, a.number), cmp.Compare(min(len(b.Logs), 1), min(len(a.Logs), 1)))
	})
	if lost {
		err = h.identify(ctx)
	}
	h.Cluster = h.at.cluster
	return h, err
}

// identify finds out from the newest part whose backup it is. Buckets often have a rule that removes or archives
// what is old, and the object that says so is as old as the backup.
func (h *History) identify(ctx context.Context) error {
	var archived error
	for _, g := range h.Generations {
		for _, p := range slices.Backward(slices.Concat(g.Logs, g.Snapshots)) {
			head, err := h.at.readHeader(ctx, p)
			switch {
			case errors.Is(err, target.ErrArchived):
				archived = cmp.Or(archived, err)
			case damageOf(err) == nil && !errors.Is(err, target.ErrNotFound):
				h.at.cluster = head.Cluster
				return err
			}
		}
	}
	if archived != nil {
		return archived
	}
	return fmt.Errorf("%w: %s does not exist; want what the option backup of the cluster names", ErrNoBackup, identityName)
}

// generationsAt returns the generations at a target without their parts, the newest first.
func generationsAt(ctx context.Context, at target.Target) (all []Generation, err error) {
	folders, err := at.List(ctx, "")
	if err != nil {
		return nil, fmt.Errorf("list the target: %w", err)
	}
	for _, f := range folders {
		if name, number, ok := parseGeneration(f.Name); ok {
			all = append(all, Generation{Name: name, number: number})
		}
	}
	slices.SortFunc(all, func(a, b Generation) int {
		return cmp.Or(cmp.Compare(b.number, a.number), strings.Compare(b.Name, a.Name))
	})
	return all, nil
}

// listGenerations is generationsAt with their parts.
func listGenerations(ctx context.Context, at target.Target) ([]Generation, error) {
	all, err := generationsAt(ctx, at)
	for i := 0; i < len(all) && err == nil; i++ {
		err = all[i].list(ctx, at)
	}
	return all, err
}

// list reads the names of the generation's parts.
func (g *Generation) list(ctx context.Context, at target.Target) error {
	names, err := at.List(ctx, g.Name)
	if err != nil {
		return fmt.Errorf("list %s: %w", g.Name, err)
	}
	for _, o := range names {
		p, ok := parsePart(g.Name, o.Name, o.Size)
		switch {
		case !ok: // a file of somebody else's
		case p.Kind == snapshotPart:
			g.Snapshots = append(g.Snapshots, p)
		case p.Kind == hashPart:
			g.Hashes = append(g.Hashes, p)
		case p.Kind == verificationPart:
			g.Verifications = append(g.Verifications, p)
		default:
			g.Logs = append(g.Logs, p)
		}
	}
	for _, all := range [][]Part{g.Snapshots, g.Hashes, g.Verifications} {
		slices.SortFunc(all, Part.compare)
	}
	// Of parts that begin at one entry the longest comes first: the others are left out.
	slices.SortFunc(g.Logs, func(a, b Part) int {
		return cmp.Or(cmp.Compare(a.First, b.First), cmp.Compare(b.Last, a.Last), b.Time.Compare(a.Time))
	})
	return nil
}

// newest returns the part that reaches the furthest, of several the latest; false if there is
// none.
func (g *Generation) newest() (newest Part, ok bool) {
	for _, p := range slices.Concat(g.Snapshots, g.Logs) {
		if !ok || !p.before(newest) {
			newest, ok = p, true
		}
	}
	return newest, ok
}

// newestFirst returns the snapshots and log parts, those that reach the furthest first.
func (g *Generation) newestFirst() []Part {
	all := slices.Concat(g.Snapshots, g.Logs)
	slices.SortFunc(all, func(a, b Part) int { return b.compare(a) })
	return all
}

// lastOf returns the last of the log parts that follow a part, or that part if there are none.
func lastOf(from Part, logs []Part) Part {
	if len(logs) == 0 {
		return from
	}
	return logs[len(logs)-1]
}

// GapError says that entries are missing from a backup.
type GapError struct {
	Generation  string
	First, Last uint64 // the entries that are missing
	Before      Part   // the part before them
	After       Part   // and the one behind them
}

func newGap(before, after Part) *GapError {
	last := after.First - 1
	if after.Kind == snapshotPart {
		last = after.Last // it has that entry, but not what there was right before it
	}
	return &GapError{before.Generation, before.Last + 1, last, before, after}
}

func (e *GapError) Error() string {
	return fmt.Sprintf("entries %d to %d are missing from the backup, between %s and %s: they were removed as old, or lost; the newest moment before them is --at %s",
		e.First, e.Last, e.Before, e.After, PointInTime{Generation: e.Generation, Index: e.Before.Last})
}

// chain returns the log parts that lead from a snapshot to an entry, or to a revision if
// that is not 0.
func (g *Generation) chain(from Part, index uint64, revision int64) (logs []Part, err error) {
	before := from
	for _, p := range g.Logs {
		switch {
		case before.Last >= index, revision != 0 && before.Revision >= revision:
			return logs, nil
		case p.Last <= before.Last:
			continue // nothing new
		case p.First > before.Last+1:
			return nil, newGap(before, p)
		}
		logs = append(logs, p)
		before = p
	}
	if before.Last < index || revision != 0 && before.Revision < revision {
		if next, ok := g.partAfter(before.Last); ok { // a snapshot, whose log is not there
			return nil, newGap(before, next)
		}
	}
	return logs, nil
}

// partAfter returns the part that has the entry behind this one, or, if none has it, the next
// part; false if there is nothing.
func (g *Generation) partAfter(index uint64) (next Part, ok bool) {
	for _, p := range slices.Concat(g.Logs, g.Snapshots) {
		if p.Last > index && (!ok || p.First < next.First) {
			next, ok = p, true
		}
	}
	return next, ok
}

// gapAfter returns the gap that a time lies in, if the entries behind the last one before it are
// not there: nobody knows then which of them was the newest. Nil if it lies in none.
func (g *Generation) gapAfter(index uint64, at time.Time) error {
	next, ok := g.partAfter(index)
	if !ok || next.Kind == logPart && next.First <= index+1 {
		return nil
	}
	var before Part
	for _, p := range slices.Concat(g.Snapshots, g.Logs) {
		if p.Last != index {
			continue
		}
		if before = p; p.Time.Equal(at) {
			return nil
		}
	}
	return newGap(before, next)
}
