package mvcc

import (
	"cmp"
	"errors"
	"fmt"
	"hash/maphash"
	"math"
	"slices"
	"sort"
	"strings"

	"kvd/internal/storage/store"
)

// Workers lets the caller provide parallelism. This package starts no goroutines itself.
type Workers struct {
	Count int
	// Run calls work(i) for each i in [0, n), possibly concurrently, and returns when all calls
	// have returned.
	Run func(n int, work func(i int))
}

// LoadedIndex is an index of all rows in a store, ready to be passed to NewKeyspace.
type LoadedIndex struct {
	index     index
	hashIndex *hashIndex
	parts     []indexPart // sorted by key
	last      int64       // newest main revision, 0 if there is none
}

// ReadIndex builds the index from the rows of a store, which must not change during the call. Each
// worker opens its own reader.
func ReadIndex(o Options, open OpenReader, w Workers) (*LoadedIndex, error) {
	var bounds []int64
	err := withReader(open, func(r store.Reader) (err error) {
		bounds, err = SplitRevisions(r, w.Count)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("read the key index: %w", err)
	}
	runs := make([][]sortedRun, w.Count)
	errs := make([]error, w.Count)
	w.Run(w.Count, func(i int) {
		errs[i] = withReader(open, func(r store.Reader) (err error) {
			runs[i], err = readRuns(r, bounds[i], bounds[i+1])
			return err
		})
	})
	if err := errors.Join(errs...); err != nil {
		return nil, fmt.Errorf("read the key index: %w", err)
	}
	return buildIndex(o, slices.Concat(runs...), w), nil
}

func withReader(open OpenReader, read func(store.Reader) error) (err error) {
	defer store.Catch(&err)
	r, err := open()
	if err != nil {
		return err
	}
	defer r.Close()
	return read(r)
}

// readRuns reads the rows of the main revisions in [from, to) into sorted runs.
func readRuns(r store.Reader, from, to int64) (_ []sortedRun, err error) {
	var w runWriter
	r.Scan(store.Key, Revision{Main: from}.AppendRowKey(nil), Revision{Main: to}.AppendRowKey(nil), func(k, value []byte) bool {
		rev, tombstone, parseErr := ParseRowKey(k)
		if parseErr != nil {
			err = parseErr
			return false
		}
		f, parseErr := Parse(value)
		if parseErr != nil {
			err = fmt.Errorf("row %v: %w", rev, parseErr)
			return false
		}
		w.add(row{
			key: stringOf(f.Key), create: f.Create, version: f.Version, lease: f.Lease,
			ref: newRowRef(rev.Main, int32(rev.Sub), tombstone), kvSize: uint32(len(value)),
		})
		return true
	})
	w.flush()
	return w.runs, err
}

// buildIndex merges the runs into an index. Each worker handles one range of keys.
func buildIndex(o Options, runs []sortedRun, w Workers) *LoadedIndex {
	rows := 0
	for _, run := range runs {
		rows += run.rows
	}
	firsts := append(splitKeys(runs, w.Count), "")
	pack := rows > o.packAbove()
	seed := maphash.MakeSeed()
	l := &LoadedIndex{parts: make([]indexPart, len(firsts)-1)}
	w.Run(len(l.parts), func(i int) {
		b := partBuilder{pack: pack, seed: seed}
		mergeRuns(runs, firsts[i], firsts[i+1], b.addRow)
		l.parts[i] = b.finish()
	})
	var leaves []*node
	entries := 0
	for _, p := range l.parts {
		leaves = append(leaves, p.leaves...)
		entries += len(p.entries)
		l.last = max(l.last, p.last)
	}
	l.index = newIndex(leaves)
	l.hashIndex = newHashIndex(seed, entries)
	l.hashIndex.partial.Store(pack)
	w.Run(w.Count, func(i int) {
		for _, p := range l.parts {
			l.hashIndex.fill(p.entries, p.hashes, i*shardCount/w.Count, (i+1)*shardCount/w.Count)
		}
	})
	return l
}

// indexPart is the index of a range of keys.
type indexPart struct {
	leaves   []*node
	entries  []*keyEntry // entries of the unpacked keys, sorted by key
	hashes   []uint64    // hashes of the entries' keys
	deadRows []deadRow   // ascending by removableAt
	names    int64       // total length of all keys
	last     int64       // newest main revision
}

// partBuilder builds an indexPart from rows that are sorted by key and then by revision.
type partBuilder struct {
	indexPart
	pack    bool
	seed    maphash.Seed
	key     keyBuffer
	newest  row      // newest row of the current key; its ref is zero before the first row
	history []rowRef // earlier rows of the current key
	leaf    *node    // leaf being filled, or nil
	block   blockBuilder
}

func (b *partBuilder) addRow(r *row) {
	if old := b.newest.ref; !old.isZero() && r.key == stringOf(b.key) {
		b.history = append(b.history, old)
		if !old.tombstone() {
			b.deadRows = append(b.deadRows, deadRow{old, r.ref.main()})
		}
	} else {
		b.endKey()
		b.key = append(b.key[:0], r.key...)
	}
	if r.ref.tombstone() {
		b.deadRows = append(b.deadRows, deadRow{r.ref, r.ref.main() + 1})
	}
	b.newest = *r
	b.last = max(b.last, r.ref.main())
}

// endKey adds the current key to the leaf, after all its rows have been seen.
func (b *partBuilder) endKey() {
	r := &b.newest
	key := stringOf(b.key)
	if r.ref.isZero() {
		return
	}
	if b.leaf == nil {
		b.leaf = &node{slots: make([]slot, 0, splitSize-1)}
	}
	leaf := b.leaf
	i := len(leaf.slots)
	leaf.slots = leaf.slots[:i+1]
	b.names += int64(len(key))
	if r.ref.tombstone() {
		leaf.changed = max(leaf.changed, r.ref.main())
	} else {
		leaf.changed = max(leaf.changed, r.create)
		leaf.liveBits |= 1 << i
	}
	if b.pack && len(b.history) == 0 && !r.ref.tombstone() && r.lease == 0 {
		b.block.add(&leaf.slots[i], "", key, *r)
	} else {
		e := &keyEntry{key: strings.Clone(key)}
		newest := &record{}
		r.fillRecord(newest)
		e.newest.Store(newest)
		e.setHistory(slices.Clone(b.history))
		leaf.slots[i].store(refOf(e))
		b.entries = append(b.entries, e)
		b.hashes = append(b.hashes, maphash.String(b.seed, key))
		b.history = b.history[:0]
	}
	if len(leaf.slots) == cap(leaf.slots) {
		b.endLeaf()
	}
}

func (b *partBuilder) endLeaf() {
	if b.leaf != nil {
		b.leaf.blockBytes = int32(b.block.finish())
		b.leaves = append(b.leaves, b.leaf.recount())
		b.leaf = nil
	}
}

func (b *partBuilder) finish() indexPart {
	b.endKey()
	b.endLeaf()
	slices.SortFunc(b.deadRows, func(x, y deadRow) int {
		return cmp.Or(cmp.Compare(x.removableAt, y.removableAt), cmp.Compare(x.ref.main(), y.ref.main()), cmp.Compare(x.ref.sub, y.ref.sub))
	})
	return b.indexPart
}

// NewKeyspace creates a keyspace from a loaded index, and takes ownership of that index. It calls
// visit, in key order, for every existing key that is attached to a lease.
func NewKeyspace(o Options, rows OpenReader, meta store.Reader, visit func(key Key, lease int64), loaded *LoadedIndex) (*Keyspace, error) {
	k := newKeyspace(o, rows)
	k.index = loaded.index
	k.hashIndex = loaded.hashIndex
	k.current = max(k.current, loaded.last)
	if err := k.loadCompaction(meta); err != nil {
		return nil, err
	}
	for p := nextDead(loaded.parts); p != nil; p = nextDead(loaded.parts) {
		k.deadRows.single.push(p.deadRows[0])
		p.deadRows = p.deadRows[1:]
	}
	for _, p := range loaded.parts {
		k.size.names += p.names
		for _, e := range p.entries {
			k.hashIndex.count(e, 1)
			r := e.newest.Load()
			if e.compactable(r) {
				k.compactQueue.push(e)
				k.size.discount += discountOf(e, k.swept)
			}
			if !r.tombstone && r.lease != 0 {
				visit(Key{e}, r.lease)
			}
		}
	}
	k.stored = k.current
	return k, nil
}

// nextDead returns the part whose first dead row has the lowest removableAt, or nil if no part has
// dead rows.
func nextDead(parts []indexPart) (first *indexPart) {
	for i := range parts {
		if p := &parts[i]; len(p.deadRows) > 0 && (first == nil || p.deadRows[0].removableAt < first.deadRows[0].removableAt) {
			first = p
		}
	}
	return first
}

// loadCompaction reads the revisions of the last scheduled and the last finished compaction. If
// they differ, Sweep resumes the scheduled one.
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
func Load(o Options, rows OpenReader, r store.Reader, visit func(key Key, lease int64)) (*Keyspace, error) {
	runs, err := readRuns(r, 0, math.MaxInt64)
	if err != nil {
		return nil, fmt.Errorf("read the key index: %w", err)
	}
	sequential := Workers{Count: 1, Run: func(_ int, work func(int)) { work(0) }}
	return NewKeyspace(o, rows, r, visit, buildIndex(o, runs, sequential))
}

// revisionRange is the range of main revisions [from, to), with its estimated number of rows.
type revisionRange struct {
	from, to int64
	rows     float64
}

// SplitRevisions divides the revisions in r into n intervals with about the same number of rows.
// Interval i is [bounds[i], bounds[i+1]).
func SplitRevisions(r store.Reader, n int) ([]int64, error) {
	const maxRanges = 64 // the number of rows in each is estimated from a sample
	// Each recovery leaves a gap of some 2^40 revisions, so empty ranges have a limit of their own.
	const maxEmptyRanges = 512
	empty := 0
	last := LastRevision(r)
	all := append(make([]revisionRange, 0, maxRanges), revisionRange{from: 0, to: last + 1})
	for len(all)-empty < maxRanges && empty < maxEmptyRanges {
		at, maxRows := 0, -1.0 // split the range with the most rows: after a restore, most revisions have none
		for i, s := range all {
			if s.rows > maxRows && s.to-s.from > 1 {
				at, maxRows = i, s.rows
			}
		}
		if maxRows < 0 {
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
		if first == 0 || second == 0 {
			empty++
		}
		all[at] = revisionRange{whole.from, middle, first}
		all = slices.Insert(all, at+1, revisionRange{middle, whole.to, second})
	}
	total := 0.0
	for _, s := range all {
		total += s.rows
	}
	bounds := make([]int64, 1, n+1)
	sum := 0.0
	for _, s := range all {
		sum += s.rows
		if sum*float64(n) >= total*float64(len(bounds)) && len(bounds) < n {
			bounds = append(bounds, s.to)
		}
	}
	for len(bounds) < n {
		bounds = append(bounds, last+1)
	}
	return append(bounds, last+1), nil
}

// estimateRows estimates the number of rows in the main revisions [from, from+width) by
// extrapolating from the first rows.
func estimateRows(r store.Reader, from, width int64) (rows float64, err error) {
	const sample = 256
	seen := 0
	oldest := from
	newest := from
	r.Scan(store.Key, Revision{Main: from}.AppendRowKey(nil), Revision{Main: from + width}.AppendRowKey(nil), func(k, _ []byte) bool {
		var rev Revision
		if rev, _, err = ParseRowKey(k); err != nil {
			return false
		}
		newest = rev.Main
		if seen == 0 {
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

// LastRevision returns the main revision of the newest row. It uses binary search, because a Reader
// can only scan forward.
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

// StoredRevision returns the revision that a keyspace loaded from r would have, without loading it.
// It also checks the compaction revisions, because a compaction may have removed the newest row.
func StoredRevision(r store.Reader) int64 {
	rev := max(LastRevision(r), 1)
	for _, name := range []string{finishedCompact, scheduledCompact} {
		if at, _, err := ParseRowKey(r.Value(store.Meta, []byte(name))); err == nil {
			rev = max(rev, at.Main)
		}
	}
	return rev
}
