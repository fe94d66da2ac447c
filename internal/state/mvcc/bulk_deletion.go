package mvcc

import (
	"cmp"
	"iter"
	"math/bits"
	"slices"
	"sort"
	"sync/atomic"
	"unsafe"

	"kvd/internal/base/prefetch"
	"kvd/internal/base/threshold"
	"kvd/internal/base/wire"
	"kvd/internal/storage/store"
)

// A bulk deletion deletes many keys with a single pointer store per key. Everything else that a
// deletion normally produces per key is derived later, incrementally, from the list of deleted
// keys: the commit generates the rows, watchers generate the events, and Settle does the remaining
// bookkeeping. A deleted key goes through these states:
//
//	newest ─▶ old
//	   │  bulkDeletion.markDeleted
//	   ▼
//	newest ─▶ shared tombstone ··▶ old     readers find old by searching the deletion's list
//	   │                  │  Keyspace.unshare, before Put or Sweep modifies the key
//	   │                  ▼
//	   │               newest ─▶ private tombstone ─▶ old     as after an ordinary deletion
//	   │  Settle, once the rows are on disk
//	   ▼
//	newest ─▶ shared settled tombstone; history ─▶ row of old
//
// A tombstone of kind bulk is therefore always the newest record of its key. Whether or not unshare
// ran first, Settle queues the key's dead rows, and it detaches the key's lease unless a Put has
// already done so.
//
// A packed key has no newest record to replace. Its slot is redirected to the key's element in the
// list, and the key gets a keyEntry only when the writer modifies it or Settle reaches it.

// bulkDeletion is the state of one bulk deletion. Except for settled, it is immutable once its
// transaction has ended.
type bulkDeletion struct {
	tombstone record       // must be the first field (see bulkOf); has the first key's sub-revision
	keys      []deletedKey // sorted
	lastKey   string

	settledTombstone *record // allocated separately, so that it does not keep the deletion alive
	settled          int     // number of keys settled so far; writer only
}

// bulkOptions holds Options.BulkKeys and Options.Workers.
type bulkOptions struct {
	keys    int
	workers Workers
}

// bulkRows locates the tombstone rows of a bulk deletion. It is kept until a compaction removes
// those rows.
type bulkRows struct {
	main        int64
	first, keys int32
}

// findBulkRows returns the position of the deletion whose rows include the given one.
func findBulkRows(all []bulkRows, at Revision) (i int, ok bool) {
	i, _ = slices.BinarySearchFunc(all, at, func(b bulkRows, at Revision) int {
		return cmp.Or(cmp.Compare(b.main, at.Main), cmp.Compare(int64(b.first+b.keys-1), at.Sub))
	})
	return i, i < len(all) && all[i].main == at.Main && int64(all[i].first) <= at.Sub
}

// deletedKey is one key in the list of a bulk deletion.
type deletedKey struct {
	key    keyRef  // an entry or a packed key
	before *record // an entry's record before the deletion; for a packed key, the shared tombstone
}

// bulkOf returns the deletion that contains the tombstone r. The conversion is valid only if r.kind
// is bulk: such a record is always the first field of a bulkDeletion, so both have the same
// address.
func bulkOf(r *record) *bulkDeletion { return (*bulkDeletion)(unsafe.Pointer(r)) }

// ref returns a reference to the tombstone row of keys[i].
func (d *bulkDeletion) ref(i int) rowRef {
	return newRowRef(d.tombstone.main, d.tombstone.sub+int32(i), true)
}

// search returns the number of deleted keys that are less than key.
func (d *bulkDeletion) search(key string) int {
	return sort.Search(len(d.keys), func(i int) bool { return d.keys[i].key.compare(key) >= 0 })
}

// before returns the record that keys[i] had before the deletion.
func (d *bulkDeletion) before(i int) *record {
	k := d.keys[i]
	if !k.key.isPacked() {
		return k.before
	}
	r := &record{}
	k.key.packedRow().fillRecord(r)
	return r
}

// before returns the record of e that r overwrote, or nil if there is none or it has moved to the
// history.
func (e *keyEntry) before(r *record) *record {
	if r.kind == bulk {
		d := bulkOf(r)
		return d.before(d.search(e.key))
	}
	return r.previous.Load()
}

// inBulk reports whether a deletion of n keys should be a bulk deletion.
func (w *WriteTxn) inBulk(n int) bool {
	return n > 1 && w.keyspace.bulk.keys > 0 && int(w.changes)+n > w.keyspace.bulk.keys
}

// liveKeys returns the live keys in span. n is their number.
func (x *index) liveKeys(span Span, n int) []deletedKey {
	keys := make([]deletedKey, 0, n)
	x.root.eachLive(span, func(s *slot) { keys = append(keys, deletedKey{key: s.load()}) })
	return keys
}

// deleteSpanInBulk deletes the live keys in span as a bulk deletion. n is their number.
func (w *WriteTxn) deleteSpanInBulk(span Span, n int) {
	x := &w.keyspace.index
	keys := x.liveKeys(span, n)
	w.deleteInBulk(keys)
	if slices.ContainsFunc(keys, func(k deletedKey) bool { return k.key.isPacked() }) {
		i := 0
		x.root.eachLive(span, func(s *slot) {
			if keys[i].key.isPacked() {
				s.store(refOfDeleted(&keys[i]))
			}
			i++
		})
	}
	x.clearLive(span, w.main)
}

// deleteInBulk marks the given live, sorted keys as deleted, and adds their rows and their event.
// It takes ownership of keys.
func (w *WriteTxn) deleteInBulk(keys []deletedKey) {
	threshold.Crossed(threshold.BulkDeletion)
	d := &bulkDeletion{ // fully initialized first: readers search it once any key is marked
		tombstone: record{main: w.main, sub: int32(w.changes), tombstone: true, kind: bulk},
		keys:      keys, lastKey: keys[len(keys)-1].key.key(),
		settledTombstone: &record{main: w.main, sub: int32(w.changes), tombstone: true},
	}
	bytes := d.markAllDeleted(w.keyspace.bulk)
	w.keyspace.bulkRows = append(w.keyspace.bulkRows, bulkRows{w.main, int32(w.changes), int32(len(keys))})
	w.changes += int64(len(keys))
	w.keyspace.unsettled.push(d)
	w.keyspace.size.unsettled += len(keys)
	w.keyspace.batch.PutSequence(store.Key, d.rows)
	w.addEvent(Event{key: keys[0].key.key(), revision: d.tombstone.revision(), tombstone: true, bulk: d}, &d.tombstone, bytes)
}

// keysPerWorker determines how a bulk deletion is split: it uses one goroutine for every
// keysPerWorker × Options.BulkKeys keys.
const keysPerWorker = threshold.KeysForWorker

// markAllDeleted calls markDeleted for every key and returns the sum of the results. The work is
// dominated by memory latency, so a large deletion is split among workers.
func (d *bulkDeletion) markAllDeleted(o bulkOptions) int {
	var sum atomic.Int64
	parts := max(min(o.workers.Count, len(d.keys)/(o.keys*keysPerWorker)), 1)
	markPart := func(i int) {
		bytes := 0
		for k := range inMemoryOrder(d.keys[len(d.keys)*i/parts : len(d.keys)*(i+1)/parts]) {
			bytes += d.markDeleted(k)
		}
		sum.Add(int64(bytes))
	}
	if parts == 1 {
		markPart(0)
	} else {
		threshold.Crossed(threshold.ParallelDeletion)
		o.workers.Run(parts, markPart)
	}
	return int(sum.Load())
}

// markDeleted links one key to the shared tombstone. It returns the approximate number of bytes
// that the key's deletion keeps in memory.
func (d *bulkDeletion) markDeleted(k *deletedKey) (bytes int) {
	e := k.key.entry()
	if e == nil {
		k.before = &d.tombstone
		return int(unsafe.Sizeof(record{}))
	}
	k.before = e.newest.Load() // set first: a reader may follow the tombstone immediately
	e.newest.Store(&d.tombstone)
	return len(e.key) + int(unsafe.Sizeof(record{}))
}

// rows yields the rows of the tombstones, for store.Batch.PutSequence.
func (d *bulkDeletion) rows(yield func(key, value []byte) bool) {
	var key, value []byte
	var values byteSlab
	for i := range d.keys {
		key = d.ref(i).appendRowKey(key[:0])
		value = wire.AppendNonEmpty(value[:0], fieldKey, d.keys[i].key.key())
		if !yield(key, values.copy(value)) {
			return
		}
	}
}

// within returns the range keys[from:to] that lies in span.
func (d *bulkDeletion) within(span Span) (from, to int) {
	from = d.search(stringOf(span.Key))
	to = len(d.keys)
	if !span.Open() {
		to = max(from, d.search(stringOf(span.asRange().End)))
	}
	return from, to
}

// Len returns the number of keys that the event represents. It is 1 except for a bulk deletion,
// whose event describes only the first key and must be expanded with Within.
func (e *Event) Len() int {
	if e.bulk == nil {
		return 1
	}
	return len(e.bulk.keys)
}

// LastKey returns the last key that the event represents.
func (e *Event) LastKey() string {
	if e.bulk == nil {
		return e.key
	}
	return e.bulk.lastKey
}

// Touches reports whether the event represents any key in span.
func (e *Event) Touches(span Span) bool {
	if e.bulk == nil {
		return span.containsString(e.key)
	}
	from, to := e.bulk.within(span)
	return from < to
}

// Within expands e into single-key events, and yields those that lie in span.
func (e *Event) Within(span Span) iter.Seq[*Event] {
	return func(yield func(*Event) bool) {
		d := e.bulk
		if d == nil {
			_ = span.containsString(e.key) && yield(e)
			return
		}
		for i, to := d.within(span); i < to; i++ {
			entry := d.keys[i].key.entry()
			if entry == nil {
				entry = refOfDeleted(&d.keys[i]).unpack(nil)
			}
			if !yield(&Event{entry: entry, key: entry.key, revision: d.ref(i).revision(), tombstone: true}) {
				return
			}
		}
	}
}

// unshare returns the newest record of e. If that is the shared tombstone of a bulk deletion,
// unshare first replaces it with a private tombstone, which carries the key's old lease so that Put
// can return it. The writer must call unshare before it modifies the records of a key.
func (k *Keyspace) unshare(e *keyEntry) *record {
	r := e.newest.Load()
	if r == nil || r.kind != bulk {
		return r
	}
	d := bulkOf(r)
	i := d.search(e.key)
	old := d.before(i)
	k.queueForCompaction(e, old)
	own := &record{main: r.main, sub: r.sub + int32(i), tombstone: true, lease: old.lease}
	own.previous.Store(old)
	e.newest.Store(own)
	return own
}

// Unsettled reports whether Settle has work left.
func (k *Keyspace) Unsettled() bool { return k.unsettled.len() > 0 }

// Settle completes the bookkeeping for up to limit bulk-deleted keys whose rows are on disk. It
// calls detach for each of these keys that had a lease, unless the key has been recreated.
func (k *Keyspace) Settle(limit int, detach func(key Key, lease int64)) {
	for range limit {
		d, ok := k.unsettled.front()
		if !ok || d.tombstone.main > k.stored {
			return
		}
		e := k.entry(bytesOf(d.keys[d.settled].key.key()))
		old := d.before(d.settled)
		k.deadRows.bulkDeleted.push(deadRow{old.ref(), d.tombstone.main})
		k.deadRows.bulkTombstones.push(deadRow{d.ref(d.settled), d.tombstone.main + 1})
		if e.newest.Load() == &d.tombstone {
			k.queueForCompaction(e, old)
			k.moveToHistory(e, old)
			e.appendHistoryGrowing(old.ref(), 1) // most deleted keys never get another history entry
			e.newest.Store(d.settledTombstone)
			k.cache.remove(old, true)
		}
		if old.lease != 0 && e.newest.Load().tombstone {
			detach(Key{e}, old.lease)
		}
		k.size.unsettled--
		d.settled++
		if d.settled == len(d.keys) {
			k.unsettled.pop()
		}
	}
}

// unsettledUpTo reports whether a bulk deletion at or before rev is still unsettled.
func (k *Keyspace) unsettledUpTo(rev int64) bool {
	d, ok := k.unsettled.front()
	return ok && d.tombstone.main <= rev
}

// Unsettled reports whether the view contains bulk-deleted keys that may still be attached to their
// leases.
func (v *View) Unsettled() bool { return v.unsettled }

// HasLease reports whether a key that once had the given lease still exists and still has it. If
// the key's record at the view's revision has since moved to the history, only its row has the
// lease. HasLease reads no rows, so it then returns true if the key exists.
func (v *View) HasLease(key string, lease int64) bool {
	e := v.hashIndex.find([]byte(key))
	if e == nil {
		return false
	}
	m, r := v.find(e, v.revision)
	return m.live() && (r == nil || r.lease == lease)
}

// Keys that were written in random order have their entries scattered across the heap. Visiting
// them in key order touches a different memory page for each key, and translating a page's address
// takes several times as long as reading from it.
const (
	orderedKeys = 1 << 17 // keys per batch, so that the batch's order stays in the CPU cache
	pageBuckets = 1 << 12
	pageShift   = 13 // the Go allocator groups objects of one size class in 8 KiB pages
	// prefetchDistance is how many keys ahead a loop prefetches.
	prefetchDistance = 16
)

// inMemoryOrder yields each key once, grouping the keys whose entries share a memory page. The
// order is only an optimization, and results must not depend on it.
func inMemoryOrder(keys []deletedKey) iter.Seq[*deletedKey] {
	return func(yield func(*deletedKey) bool) {
		order := make([]int32, min(len(keys), orderedKeys))
		starts := make([]int32, min(1<<bits.Len(uint(len(keys))), pageBuckets))
		bucket := func(k *deletedKey) *int32 { return &starts[int(uintptr(k.key.p)>>pageShift)&(len(starts)-1)] }
		for ; len(keys) > 0; keys = keys[len(order):] {
			order = order[:min(len(keys), len(order))]
			clear(starts)
			for i := range order {
				*bucket(&keys[i])++
			}
			sum := int32(0)
			for i, n := range starts {
				starts[i] = sum
				sum += n
			}
			for i := range order {
				next := bucket(&keys[i])
				order[*next] = int32(i)
				*next++
			}
			for at, i := range order {
				prefetch.Line(unsafe.Pointer(&keys[order[min(at+2*prefetchDistance, len(order)-1)]]))
				prefetch.Line(keys[order[min(at+prefetchDistance, len(order)-1)]].key.p)
				if !yield(&keys[i]) {
					return
				}
			}
		}
	}
}
