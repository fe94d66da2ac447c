package mvcc

import (
	"iter"
	"slices"
	"unsafe"

	"kvd/internal/store"
	"kvd/internal/wire"
)

// A bulk deletion deletes many keys with one store to each. What a deletion otherwise makes for
// every key is made later from the list of keys, and piece by piece: rows by whoever commits them,
// events for whoever watches the keys, and the rest by Settle. This is what becomes of a key:
//
//	newest ─▶ old
//	   │  WriteTxn.deleteBulk
//	   ▼
//	newest ─▶ the deletion's tombstone ··▶ old     readers find old by a search in the deletion
//	   │                  │  Put or Sweep, before they change the key: Keyspace.unshare
//	   │                  ▼
//	   │               newest ─▶ a tombstone of its own ─▶ old     as after any other deletion
//	   │  Settle, once the rows are on disk
//	   ▼
//	newest ─▶ the deletion's settled tombstone; history ─▶ the row of old
//
// So a tombstone with the flag bulk is always the newest record of its key. On both ways it is
// Settle that queues the key's dead rows and has its lease detached.

// bulkDeletion never changes once it is published, but for the last two fields.
type bulkDeletion struct {
	tombstone record      // must be first, see bulkOf; its sub is that of the first key
	entries   []*keyEntry // by key
	before    []*record   // what each was before

	settledTombstone *record // does not keep the deletion in memory
	settled          int     // so many entries are; only for the writer
}

// bulkOf returns the deletion whose tombstone r is.
func bulkOf(r *record) *bulkDeletion { return (*bulkDeletion)(unsafe.Pointer(r)) }

// ref returns the row of the tombstone of entries[i].
func (d *bulkDeletion) ref(i int) rowRef {
	return newRowRef(d.tombstone.main, d.tombstone.sub+int32(i), true)
}

// before returns the record of e that r has overwritten; nil if that is in the history.
func (e *keyEntry) before(r *record) *record {
	if r.bulk {
		d := bulkOf(r)
		return d.before[searchEntries(d.entries, e.key)]
	}
	return r.previous.Load()
}

// prefetchDistance is how many entries ahead a walk has the processor fetch from memory.
const prefetchDistance = 16

// deleteBulk deletes live keys, which are sorted. It keeps the slice.
func (w *WriteTxn) deleteBulk(entries []*keyEntry) {
	k := w.keyspace
	d := &bulkDeletion{
		tombstone: record{main: w.main, sub: int32(w.changes), tombstone: true, bulk: true},
		entries:   entries, before: make([]*record, len(entries)),
		settledTombstone: &record{main: w.main, sub: int32(w.changes), tombstone: true},
	}
	bytes := 0
	for i, e := range entries {
		prefetchLine(unsafe.Pointer(entries[min(i+prefetchDistance, len(entries)-1)]))
		d.before[i] = e.newest.Load() // first: a reader may follow the tombstone at once
		e.newest.Store(&d.tombstone)
		bytes += len(e.key) + int(unsafe.Sizeof(record{}))
	}
	w.changes += int64(len(entries))
	k.unsettled.push(d)
	k.batch.PutSequence(store.Key, d.rows)
	w.addEvent(Event{entry: entries[0], key: entries[0].key, revision: d.tombstone.revision(), tombstone: true, bulk: d}, &d.tombstone, bytes)
}

// lookupVisits is how many keys a walk visits in the time that it takes to find one by its name.
const lookupVisits = 5

// denseSpan returns the span from the first to the last of many sorted keys, if a walk over it is
// faster than to find each.
func (k *Keyspace) denseSpan(keys iter.Seq[string]) (span Span, dense bool) {
	n, first, last := 0, "", ""
	for last = range keys {
		if n++; n == 1 {
			first = last
		}
	}
	if k.bulkKeys < 0 || int64(n) <= k.bulkKeys {
		return span, false
	}
	span = Span{Key: []byte(first), End: []byte(last + "\x00")}
	_, live := k.index.root.count(span)
	return span, live < n*lookupVisits
}

// withLease returns those of the live entries that have the lease.
func withLease(entries []*keyEntry, lease int64) []*keyEntry {
	kept, last := entries[:0], len(entries)-1
	for i, e := range entries {
		prefetchLine(unsafe.Pointer(entries[min(i+2*prefetchDistance, last)]))
		prefetchLine(unsafe.Pointer(entries[min(i+prefetchDistance, last)].newest.Load()))
		if e.newest.Load().lease == lease {
			kept = append(kept, e)
		}
	}
	if len(kept) < len(entries) {
		return slices.Clone(kept) // the deletion would keep the others in memory
	}
	return kept
}

// rows yields the rows of the tombstones, for store.Batch.PutSequence.
func (d *bulkDeletion) rows(yield func(key, value []byte) bool) {
	var key, value []byte
	var values byteSlab
	for i, e := range d.entries {
		key, value = d.ref(i).appendRowKey(key[:0]), wire.AppendNonEmpty(value[:0], fieldKey, e.key)
		if !yield(key, values.copy(value)) {
			return
		}
	}
}

// within returns which of the entries lie in span.
func (d *bulkDeletion) within(span Span) (from, to int) {
	from, to = searchEntries(d.entries, string(span.Key)), len(d.entries)
	if !span.Open() {
		to = from + searchEntries(d.entries[from:], string(span.asRange().End))
	}
	return from, to
}

// Len returns how many keys the event stands for. That is 1, except for a bulk deletion: its event
// is that of its first key, and must be expanded with Within.
func (e *Event) Len() int {
	if e.bulk == nil {
		return 1
	}
	return len(e.bulk.entries)
}

// LastKey returns the last of the keys that the event stands for.
func (e *Event) LastKey() string {
	if e.bulk == nil {
		return e.key
	}
	return e.bulk.entries[len(e.bulk.entries)-1].key
}

// Touches reports whether the event stands for any key of span.
func (e *Event) Touches(span Span) bool {
	if e.bulk == nil {
		return span.containsString(e.key)
	}
	from, to := e.bulk.within(span)
	return from < to
}

// Within returns the events of single keys that e stands for, as far as they lie in span.
func (e *Event) Within(span Span) iter.Seq[*Event] {
	return func(yield func(*Event) bool) {
		d := e.bulk
		if d == nil {
			_ = span.containsString(e.key) && yield(e)
			return
		}
		for i, to := d.within(span); i < to; i++ {
			if !yield(&Event{entry: d.entries[i], key: d.entries[i].key, revision: d.ref(i).revision(), tombstone: true}) {
				return
			}
		}
	}
}

// unshare returns the newest record of e, after replacing the tombstone of a bulk deletion by one
// of its own. The writer must call it before it changes the records of a key.
func (k *Keyspace) unshare(e *keyEntry) *record {
	r := e.newest.Load()
	if r == nil || !r.bulk {
		return r
	}
	d := bulkOf(r)
	i := searchEntries(d.entries, e.key)
	k.queueForCompaction(e, d.before[i])
	own := &record{main: r.main, sub: r.sub + int32(i), tombstone: true}
	own.previous.Store(d.before[i])
	e.newest.Store(own)
	return own
}

// Unsettled reports whether Settle has work left.
func (k *Keyspace) Unsettled() bool { return k.unsettled.len() > 0 }

// Settle finishes the bulk deletion of up to limit keys whose rows are on disk. It passes to detach
// those that have lost a lease by it, unless they have the same lease again.
func (k *Keyspace) Settle(limit int, detach func(key string, lease int64)) {
	for range limit {
		d, ok := k.unsettled.front()
		if !ok || d.tombstone.main > k.stored {
			return
		}
		e, old := d.entries[d.settled], d.before[d.settled]
		k.deadRows.bulkDeleted.push(deadRow{old.ref(), d.tombstone.main})
		k.deadRows.bulkTombstones.push(deadRow{d.ref(d.settled), d.tombstone.main + 1})
		if e.newest.Load() == &d.tombstone {
			k.queueForCompaction(e, old)
			k.moveToHistory(e, old)
			e.appendHistoryWithRoom(old.ref(), 1) // most deleted keys get no more
			e.newest.Store(d.settledTombstone)
			k.cache.remove(old, true)
		}
		if old.lease != 0 && old.lease != e.newest.Load().lease {
			detach(e.key, old.lease)
		}
		if d.settled++; d.settled == len(d.entries) {
			k.unsettled.pop()
		}
	}
}

// unsettledUpTo reports whether a bulk deletion at rev or before is not settled.
func (k *Keyspace) unsettledUpTo(rev int64) bool {
	d, ok := k.unsettled.front()
	return ok && d.tombstone.main <= rev
}

// Unsettled reports whether keys were deleted in bulk whose leases may not be detached yet.
func (v *View) Unsettled() bool { return v.unsettled }

// HasLease reports whether a key that has had the lease still exists with it. It reads no row, and so
// says true of a key that exists and has long been overwritten since the view was made.
func (v *View) HasLease(key string, lease int64) bool {
	e := v.hashIndex.find([]byte(key))
	if e == nil {
		return false
	}
	m, r := v.find(e, v.revision)
	return m.live() && (r == nil || r.lease == lease)
}
