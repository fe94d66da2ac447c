package mvcc

import (
	"cmp"
	"fmt"
	"hash/maphash"
	"math"
	"slices"
	"sort"
	"unsafe"

	"kvd/internal/store"
)

// IndexPart is the index of the rows of some revisions. Several goroutines may read the
// parts of a store at once, each with its own reader.
type IndexPart struct {
	entries  []*keyEntry // by key
	hashes   []uint64    // of the entries' keys
	deadRows []deadRow
	last     int64 // newest main revision, 0 if there is none
}

// stretch is the revisions from <= main < to, with about so many rows.
type stretch struct {
	from, to int64
	rows     float64
}

// SplitRevisions divides the revisions in r into n intervals with about the same number of
// rows. Interval i is bounds[i] <= main < bounds[i+1].
func SplitRevisions(r store.Reader, n int) ([]int64, error) {
	const pieces = 64 // the number of rows in each is estimated from a sample
	last := LastRevision(r)
	all := append(make([]stretch, 0, pieces), stretch{from: 0, to: last + 1})
	for len(all) < pieces {
		at, most := 0, -1.0 // halve the one with the most rows: after a restore, nearly all revisions have none
		for i, s := range all {
			if s.rows > most && s.to-s.from > 1 {
				at, most = i, s.rows
			}
		}
		if most < 0 {
			break
		}
		whole := all[at]
		middle := whole.from + (whole.to-whole.from)/2
		first, err := estimateRows(r, whole.from, middle-whole.from)
		if err != nil {
			return nil, err
		}
		second, err := estimateRows(r, middle, whole.to-middle)
		if err != nil {
			return nil, err
		}
		all[at] = stretch{whole.from, middle, first}
		all = slices.Insert(all, at+1, stretch{middle, whole.to, second})
	}
	total := 0.0
	for _, s := range all {
		total += s.rows
	}
	bounds := make([]int64, 1, n+1)
	sum := 0.0
	for _, s := range all {
		if sum += s.rows; sum*float64(n) >= total*float64(len(bounds)) && len(bounds) < n {
			bounds = append(bounds, s.to)
		}
	}
	for len(bounds) < n {
		bounds = append(bounds, last+1)
	}
	return append(bounds, last+1), nil
}

// estimateRows estimates the number of rows of the revisions from <= main < from+width, by those that come first.
func estimateRows(r store.Reader, from, width int64) (rows float64, err error) {
	const sample = 256
	seen, oldest, newest := 0, from, from
	r.Scan(store.Key, Revision{Main: from}.AppendRowKey(nil), Revision{Main: from + width}.AppendRowKey(nil), func(k, _ []byte) bool {
		var rev Revision
		if rev, _, err = ParseRowKey(k); err != nil {
			return false
		}
		if newest = rev.Main; seen == 0 {
			oldest = rev.Main
		}
		seen++
		return seen < sample
	})
	if seen < sample {
		return float64(seen), err
	}
	return float64(seen) * float64(from+width-oldest) / float64(newest-oldest+1), err
}

// LastRevision returns the main revision of the newest row. It uses binary search, because
// a Reader scans only upwards.
func LastRevision(r store.Reader) int64 {
	return int64(sort.Search(math.MaxInt64-1, func(rev int) (none bool) {
		none = true
		r.Scan(store.Key, Revision{Main: int64(rev) + 1}.AppendRowKey(nil), nil, func(_, _ []byte) bool {
			none = false
			return false
		})
		return none
	}))
}

// HashSeed is the seed of the hash index. All parts of a store must be read with the same
// seed.
type HashSeed struct{ seed maphash.Seed }

// NewHashSeed returns a random seed.
func NewHashSeed() HashSeed { return HashSeed{maphash.MakeSeed()} }

// ReadPart reads the rows of the main revisions from <= rev < to.
func ReadPart(h HashSeed, r store.Reader, from, to int64) (*IndexPart, error) {
	l := loader{seed: h}
	var bad error
	r.Scan(store.Key, Revision{Main: from}.AppendRowKey(nil), Revision{Main: to}.AppendRowKey(nil), func(k, value []byte) bool {
		bad = l.readRow(k, value)
		return bad == nil
	})
	if bad != nil {
		return nil, fmt.Errorf("read the key index: %w", bad)
	}
	return l.part(), nil
}

// loader collects rows, and sorts them by key once all are there. That takes half the time
// of a lookup for each row.
type loader struct {
	seed    HashSeed
	rows    rowChunks
	records slab[record]
	entries slab[keyEntry]
	keys    []byte // the next keys are copied here
}

// slabItems is how many records or entries are allocated at once during a load. Their
// memory can only be freed together, so that it may stay in use as long as one of them
// does.
const slabItems = 64

type slab[T any] struct{ free []T }

func (s *slab[T]) next() *T {
	if len(s.free) == 0 {
		s.free = make([]T, slabItems)
	}
	item := &s.free[0]
	s.free = s.free[1:]
	return item
}

func (l *loader) readRow(k, value []byte) error {
	rev, tombstone, err := ParseRowKey(k)
	if err != nil {
		return err
	}
	f, err := Parse(value)
	if err != nil {
		return fmt.Errorf("row %v: %w", rev, err)
	}
	l.rows.add(loadedRow{
		key: l.copyKey(f.Key), create: f.Create, version: f.Version, lease: f.Lease,
		ref: newRowRef(rev.Main, int32(rev.Sub), tombstone), kvSize: uint32(len(value)),
	})
	return nil
}

// copyKey copies a key into a shared buffer, and returns the copy.
func (l *loader) copyKey(key []byte) string {
	if len(key) > cap(l.keys)-len(l.keys) {
		l.keys = make([]byte, 0, max(len(key), 4<<10))
	}
	at := len(l.keys)
	l.keys = append(l.keys, key...)
	return unsafe.String(unsafe.SliceData(l.keys[at:]), len(key)) // never written again
}

// part sorts the rows, and makes one entry for each key.
func (l *loader) part() *IndexPart {
	p := &IndexPart{entries: make([]*keyEntry, 0, l.rows.n), hashes: make([]uint64, 0, l.rows.n)}
	if n := l.rows.n; n > 0 {
		p.last = l.rows.at(uint32(n - 1)).ref.main() // rows are read in the order of revisions
	}
	var e *keyEntry
	for _, item := range l.rows.sortedByKey() {
		row := l.rows.at(item.row)
		if e == nil || e.key != row.key {
			e = l.entries.next()
			e.key = row.key
			p.entries = append(p.entries, e)
			p.hashes = append(p.hashes, maphash.String(l.seed.seed, row.key))
		}
		l.addRow(p, e, row)
	}
	return p
}

// addRow makes row the newest change of e. Nobody else sees e yet, so that its only record
// can be overwritten, and older rows take no memory for records.
func (l *loader) addRow(p *IndexPart, e *keyEntry, row *loadedRow) {
	r := e.newest.Load()
	if r == nil {
		r = l.records.next()
		e.newest.Store(r)
	} else {
		if !r.tombstone {
			p.deadRows = append(p.deadRows, deadRow{r.ref(), row.ref.main()})
		}
		e.appendHistory(r.ref())
	}
	row.fillRecord(r)
	if r.tombstone {
		p.deadRows = append(p.deadRows, deadRow{r.ref(), r.main + 1})
	}
}

// LoadedIndex is the index of all rows of a store.
type LoadedIndex struct {
	entries   []*keyEntry // by key
	hashes    []uint64    // of the entries' keys
	deadRows  []deadRow
	last      int64
	hashIndex *hashIndex // empty until FillHashIndex
}

// MergeParts merges the parts of a store, which must be in the order of revisions.
func MergeParts(h HashSeed, parts ...*IndexPart) *LoadedIndex {
	l := &LoadedIndex{}
	for _, p := range parts {
		m := partMerger{}
		l.entries, l.hashes = m.merge(entryList{l.entries, l.hashes}, entryList{p.entries, p.hashes})
		l.deadRows = append(append(l.deadRows, m.deadRows...), p.deadRows...)
		l.last = max(l.last, p.last)
	}
	slices.SortStableFunc(l.deadRows, func(a, b deadRow) int { return cmp.Compare(a.removableAt, b.removableAt) })
	l.hashIndex = newHashIndex(h, len(l.entries))
	return l
}

// FillHashIndex fills part i of n of the hash index. The parts may be filled at the same
// time, and while NewKeyspace runs, but all must be complete before the keyspace is used.
func (l *LoadedIndex) FillHashIndex(i, n int) {
	l.hashIndex.fill(l.entries, l.hashes, i*shardCount/n, (i+1)*shardCount/n)
}

// NewKeyspace returns the keyspace with a loaded index. It calls visit for every existing
// key that is attached to a lease, in key order.
func NewKeyspace(o Options, rows OpenReader, meta store.Reader, visit func(key string, lease int64), loaded *LoadedIndex) (*Keyspace, error) {
	k := newKeyspace(o, rows)
	k.hashIndex = loaded.hashIndex
	k.current = max(k.current, loaded.last)
	if err := k.loadCompaction(meta); err != nil {
		return nil, err
	}
	for _, g := range loaded.deadRows {
		k.deadRows.single.push(g)
	}
	k.index = newIndex(loaded.entries)
	for _, e := range loaded.entries {
		k.size.names += int64(len(e.key))
		if e.compactable(e.newest.Load()) {
			k.compactQueue.push(e)
			k.size.discount += discountOf(e, k.swept)
		}
		if r := e.newest.Load(); !r.tombstone && r.lease != 0 {
			visit(e.key, r.lease)
		}
	}
	k.stored = k.current
	return k, nil
}

// partMerger merges the entries of two parts.
type partMerger struct {
	deadRows []deadRow // rows of the older part that the newer part has overwritten
}

// entryList has entries in key order, and the hashes of their keys.
type entryList struct {
	entries []*keyEntry
	hashes  []uint64
}

// merge merges two lists. If both have a key, the older entry gets the rows of the newer
// one.
func (m *partMerger) merge(older, newer entryList) ([]*keyEntry, []uint64) {
	if len(older.entries) == 0 {
		return newer.entries, newer.hashes
	}
	merged := entryList{
		make([]*keyEntry, 0, len(older.entries)+len(newer.entries)),
		make([]uint64, 0, len(older.entries)+len(newer.entries)),
	}
	for len(older.entries) > 0 && len(newer.entries) > 0 {
		switch c := cmp.Compare(older.entries[0].key, newer.entries[0].key); {
		case c < 0:
			merged.moveFrom(&older, 1)
		case c > 0:
			merged.moveFrom(&newer, 1)
		default:
			m.mergeEntry(older.entries[0], newer.entries[0])
			merged.moveFrom(&older, 1)
			newer.entries, newer.hashes = newer.entries[1:], newer.hashes[1:]
		}
	}
	merged.moveFrom(&older, len(older.entries))
	merged.moveFrom(&newer, len(newer.entries))
	return merged.entries, merged.hashes
}

// moveFrom moves the first n entries of others to the end of k.
func (k *entryList) moveFrom(others *entryList, n int) {
	k.entries, k.hashes = append(k.entries, others.entries[:n]...), append(k.hashes, others.hashes[:n]...)
	others.entries, others.hashes = others.entries[n:], others.hashes[n:]
}

func (m *partMerger) mergeEntry(a, b *keyEntry) {
	newest := b.newest.Load()
	refs := append(b.history.Load().all(), newest.ref())
	if old := a.newest.Load(); !old.tombstone {
		m.deadRows = append(m.deadRows, deadRow{old.ref(), refs[0].main()})
	}
	a.appendHistory(a.newest.Load().ref())
	for _, ref := range refs[:len(refs)-1] {
		a.appendHistory(ref)
	}
	a.newest.Store(newest)
}

// loadCompaction reads the revisions of the last compactions. If one was not finished,
// Sweep continues it.
func (k *Keyspace) loadCompaction(meta store.Reader) error {
	for _, row := range []struct {
		name string
		to   *int64
	}{{finishedCompact, &k.swept}, {scheduledCompact, &k.compacted}} {
		value := meta.Value(store.Meta, []byte(row.name))
		if value == nil {
			continue
		}
		rev, _, err := ParseRowKey(value)
		if err != nil {
			return fmt.Errorf("read meta/%s: %w", row.name, err)
		}
		*row.to = rev.Main
	}
	k.compacted = max(k.compacted, k.swept)
	k.current = max(k.current, k.compacted)
	k.removedBelow.Store(max(k.swept, 0))
	return nil
}

// Load reads a whole keyspace with a single reader.
func Load(o Options, rows OpenReader, r store.Reader, visit func(key string, lease int64)) (*Keyspace, error) {
	h := NewHashSeed()
	part, err := ReadPart(h, r, 0, math.MaxInt64)
	if err != nil {
		return nil, err
	}
	loaded := MergeParts(h, part)
	loaded.FillHashIndex(0, 1)
	return NewKeyspace(o, rows, r, visit, loaded)
}
