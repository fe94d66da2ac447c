package mvcc

import (
	"fmt"
	"iter"

	"kvd/internal/storage/store"
)

// WriteTxn is a write transaction. All its changes get the same main revision, and its own
// reads see them.
type WriteTxn struct {
	keyspace   *Keyspace // nil after End
	main       int64
	changes    int64
	group      *RevisionEvents // nil until the first change
	tombstones []rowRef        // End adds them to deadRows last, because they become removable one revision later
}

// Begin starts a transaction. Only one may be open at a time, as the WriteTxn is reused.
func (k *Keyspace) Begin() *WriteTxn {
	if k.txn.keyspace != nil {
		panic("mvcc: a write transaction is already open")
	}
	k.txn = WriteTxn{keyspace: k, main: k.current + 1, tombstones: k.txn.tombstones[:0]}
	return &k.txn
}

// Revision returns the revision that reads in the transaction see. That is the previous revision
// until the transaction makes a change, and its own revision afterward.
func (w *WriteTxn) Revision() int64 {
	if w.changes == 0 {
		return w.main - 1
	}
	return w.main
}

// Item is the state of a key at some revision, without its value.
type Item struct{ record *record }

// Create returns the revision at which the key was created.
func (i Item) Create() int64 { return i.record.create }

// Mod returns the revision of the last change.
func (i Item) Mod() int64 { return i.record.main }

// Version returns the number of changes to the key since its creation, including the creation.
func (i Item) Version() int64 { return i.record.version }

// Lease returns the ID of the lease that the key is attached to, or 0.
func (i Item) Lease() int64 { return i.record.lease }

// Item returns the newest state of key, and false if the key does not exist.
func (w *WriteTxn) Item(key []byte) (Item, bool) {
	e := w.keyspace.entry(key)
	if e == nil {
		return Item{}, false
	}
	r := e.newest.Load()
	return Item{r}, !r.tombstone
}

// Items visits the existing keys of span, in order, until visit returns false.
func (w *WriteTxn) Items(span Span, visit func(Item) bool) error {
	walk(w.keyspace.index.root, w.keyspace.hashIndex, span, func(e *keyEntry) bool {
		r := e.newest.Load()
		return r.tombstone || visit(Item{r})
	})
	return nil
}

// KV returns the serialized KeyValue of an item. The caller must not modify it.
func (w *WriteTxn) KV(i Item) ([]byte, error) {
	if kv := i.record.kv(); kv != nil {
		return kv, nil
	}
	return w.readView().KV(i)
}

// Compacted returns the revision of the last compaction, or -1 if there has been none.
func (w *WriteTxn) Compacted() int64 { return w.keyspace.compacted }

// Key is a handle to a key that avoids a lookup by name. It is valid as long as the key is attached
// to a lease.
type Key struct{ entry *keyEntry }

// Name returns the key.
func (k Key) Name() string { return k.entry.key }

// Put sets key to value with the given lease, and copies the bytes of key and value. It returns a
// handle to the key, the key's previous lease, and whether the key existed. oldLease can be nonzero
// for a key that did not exist: a bulk-deleted key may not have been detached from its lease yet.
func (w *WriteTxn) Put(key, value []byte, lease int64) (stored Key, oldLease int64, existed bool) {
	k := w.keyspace
	e := k.entry(key)
	exists := e != nil
	if !exists {
		e = &keyEntry{key: string(key)}
	}
	r := &record{main: w.main, sub: int32(w.changes), create: w.main, version: 1, lease: lease}
	old := k.unshare(e)
	if old != nil {
		oldLease = old.lease
		existed = !old.tombstone
	}
	if existed {
		r.create = old.create
		r.version = old.version + 1
	}
	kv := encode(e.key, r.create, r.main, r.version, value, lease)
	// A key that has been read is likely to be read again, but a large value costs too much to cache on that guess.
	if existed && len(kv) <= largeValueBytes && (old.kept || old.accessed.Load()) {
		r.accessed.Store(true)
	}
	w.addRecord(e, old, r, kv)
	if exists && !existed {
		k.index.toggleLive(e, w.main)
	}
	if !exists { // insert last: readers can then find the entry, so it must already have a record
		k.index.insert(e, w.main)
		k.size.names += int64(len(key))
		k.hashIndex.add(e)
		k.packing.candidates++
	}
	return Key{e}, oldLease, existed
}

// Delete deletes every existing key in span and returns their number. It calls detach for each
// deleted key that has a lease. For a bulk deletion, detaching is deferred to Settle.
func (w *WriteTxn) Delete(span Span, detach func(key Key, lease int64)) (deleted int64) {
	if !span.Single() {
		return w.deleteSpan(span, detach)
	}
	e := w.keyspace.entry(span.Key)
	if e == nil || e.newest.Load().tombstone {
		return 0
	}
	w.keyspace.index.toggleLive(e, w.main)
	w.deleteOne(e, detach)
	return 1
}

// KeySet is a set of keys in the keyspace. All of them exist, except for any that belong to an
// unsettled bulk deletion.
type KeySet struct {
	All  iter.Seq[Key] // sorted
	Len  int
	Last func() string
}

// DeleteSet is like Delete, for a set of keys.
func (w *WriteTxn) DeleteSet(set KeySet, detach func(key Key, lease int64)) (deleted int64) {
	k := w.keyspace
	var keys []deletedKey
	for key := range set.All {
		if keys == nil {
			if span, whole := w.spanOf(set, key); whole {
				return w.deleteSpan(span, detach)
			}
			keys = make([]deletedKey, 0, set.Len)
		}
		keys = append(keys, deletedKey{key: refOf(key.entry)})
	}
	keys = k.index.clearEach(keys, w.main)
	if w.inBulk(len(keys)) {
		w.deleteInBulk(keys)
		return int64(len(keys))
	}
	for _, key := range keys {
		w.deleteOne(key.key.entry(), detach)
	}
	return int64(len(keys))
}

// spanOf returns the span that covers a large set, and reports whether the set contains every
// existing key in that span.
func (w *WriteTxn) spanOf(set KeySet, first Key) (span Span, whole bool) {
	if !w.inBulk(set.Len) || w.keyspace.Unsettled() {
		return span, false
	}
	span = Span{Key: []byte(first.Name()), End: []byte(set.Last() + "\x00")}
	_, live := w.keyspace.index.root.count(span)
	return span, live == set.Len
}

// deleteSpan implements Delete for a span that is not a single key.
func (w *WriteTxn) deleteSpan(span Span, detach func(key Key, lease int64)) (deleted int64) {
	x := &w.keyspace.index
	_, n := x.root.count(span)
	if w.inBulk(n) {
		w.deleteSpanInBulk(span, n)
		return int64(n)
	}
	for _, key := range x.liveKeys(span, n) {
		w.Delete(Span{Key: bytesOf(key.key.key())}, detach)
	}
	return int64(n)
}

func (w *WriteTxn) deleteOne(e *keyEntry, detach func(key Key, lease int64)) {
	old := e.newest.Load()
	w.addRecord(e, old, &record{main: w.main, sub: int32(w.changes), tombstone: true}, encode(e.key, 0, 0, 0, nil, 0))
	if old.lease != 0 {
		detach(Key{e}, old.lease)
	}
}

// addRecord makes r the newest record of e, and adds its row and its event.
func (w *WriteTxn) addRecord(e *keyEntry, old, r *record, kv []byte) {
	k := w.keyspace
	r.setKV(kv)
	if old != nil {
		k.queueForCompaction(e, old)
	}
	r.previous.Store(old)
	e.newest.Store(r)
	w.changes++
	k.batch.Put(store.Key, k.newRowKey(r.ref()), kv)
	if old != nil && !old.tombstone {
		k.deadRows.single.push(deadRow{old.ref(), w.main})
	}
	if r.tombstone {
		w.tombstones = append(w.tombstones, r.ref())
	}
	event := Event{entry: e, key: e.key, revision: r.revision(), create: r.create, tombstone: r.tombstone, rowValue: kv}
	// The event also keeps the record and the entry alive, after the index has packed the key and no longer counts them.
	w.addEvent(event, r, eventOverhead+len(kv)+entryBytes+len(e.key))
}

// addEvent adds the event for record r. bytes is the amount of memory that the event keeps alive.
func (w *WriteTxn) addEvent(event Event, r *record, bytes int) {
	if w.group == nil {
		w.group = newRevisionEvents(event, r)
	} else {
		w.group.Events = append(w.group.Events, new(event))
		w.group.records = append(w.group.records, r)
	}
	w.group.bytes += bytes
}

// End closes the transaction and returns its revision and events. If the transaction changed
// nothing, End returns the previous revision and no events.
func (w *WriteTxn) End() (rev int64, events []*Event) {
	k := w.keyspace
	w.keyspace = nil
	if w.changes == 0 {
		return w.main - 1, nil
	}
	for _, g := range w.tombstones {
		k.deadRows.single.push(deadRow{g, w.main + 1})
	}
	if w.main != k.current+1 {
		panic(fmt.Sprintf("mvcc: revision %d does not follow revision %d", w.main, k.current))
	}
	k.current = w.main
	k.recent = append(k.recent, w.group)
	return w.main, w.group.Events
}

// readView returns the view for the transaction's own reads. It must not be used after End.
func (w *WriteTxn) readView() *View {
	k := w.keyspace
	return &View{
		index: k.index.root, hashIndex: k.hashIndex, revision: w.Revision(), compacted: k.compacted,
		cache: k.cache, removedBelow: k.removedBelow, openReader: k.openReader, inTxn: true,
	}
}

// Range executes q. The result includes the transaction's own changes.
func (w *WriteTxn) Range(q Query) (RangeResult, error) { return w.readView().Range(q) }

// RangeWithMeter is like Range, but reports to m.
func (w *WriteTxn) RangeWithMeter(q Query, m Meter) (RangeResult, error) {
	v := w.readView()
	v.meter = m
	return v.Range(q)
}
