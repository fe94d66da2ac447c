package mvcc

import (
	"cmp"
	"fmt"
	"slices"
	"sync/atomic"

	"kvd/internal/storage/store"
)

// View is an immutable snapshot of the keyspace at one revision, including its history back to the
// last compaction. Any goroutine may read it without locking.
//
// A later compaction may remove data that an old view needs. The methods that read keys detect this
// and return ErrViewTooOld, and the caller must then retry with a newer view.
type View struct {
	index        *node
	hashIndex    *hashIndex
	revision     int64
	compacted    int64
	recent       *sharedEvents
	hashes       []CompactionHash
	bulkRows     []bulkRows
	usage        indexUsage
	unsettled    bool
	cache        *cache
	removedBelow *atomic.Int64 // see tooOldFor
	openReader   OpenReader
	inTxn        bool  // the view belongs to an open WriteTxn, so nothing is removed concurrently
	changes      int64 // if nonzero, the view sees only this many changes of its newest revision; see Pin
	meter        Meter // may be nil
}

// Prefetch loads the index entries of keys that are about to be read into the CPU cache.
func (v *View) Prefetch(keys [][]byte) { v.hashIndex.prefetch(keys) }

// Revision returns the newest main revision of the view.
func (v *View) Revision() int64 { return v.revision }

// Compacted returns the revision of the last compaction, or -1 if there has been none.
func (v *View) Compacted() int64 { return v.compacted }

// IndexedKeys returns the number of keys in the index, including deleted keys that have not been
// compacted yet.
func (v *View) IndexedKeys() int { return int(v.index.keys) }

// LiveKeys returns the number of keys that are not deleted.
func (v *View) LiveKeys() int { return int(v.index.live) }

// CacheBytes returns the current size of the value cache, regardless of the age of the view.
func (v *View) CacheBytes() int64 { return v.cache.used.Load() }

// resolveRevision returns the revision to read for a request at rev, where 0 or less means the
// newest. It returns an error if that revision is compacted or in the future.
func (v *View) resolveRevision(rev int64) (int64, error) {
	switch {
	case rev > v.revision:
		return 0, ErrFuture
	case rev <= 0:
		return v.revision, nil
	case rev < v.compacted:
		return 0, ErrCompacted
	}
	return rev, nil
}

// tooOldFor reports whether a compaction may have removed records that were visible at rev. It must
// be called after the read. The writer raises removedBelow before it removes anything, so if
// removedBelow is still at most rev afterward, the reader has missed nothing.
func (v *View) tooOldFor(rev int64) bool {
	return !v.inTxn && v.removedBelow.Load() > rev
}

// TooOld reports whether a compaction after the view's revision has begun to remove records. If so,
// earlier results of Items and KV may be incomplete.
func (v *View) TooOld() bool { return v.tooOldFor(v.revision) }

// walk visits the entries of span in key order until visit returns false.
func walk(index *node, hashIndex *hashIndex, span Span, visit func(*keyEntry) bool) {
	if span.Single() {
		if e := findEntry(index, hashIndex, span.Key); e != nil {
			visit(e)
		}
		return
	}
	index.scan(span, nil, func(leaf *node, from, to int) bool { return visitEach(leaf.slots[from:to], visit) })
}

// visitEach calls visit for the entry of each slot until visit returns false. It reports whether
// all calls returned true.
func visitEach(slots []slot, visit func(*keyEntry) bool) bool {
	for i := range slots {
		if !visit(slots[i].read()) {
			return false
		}
	}
	return true
}

// Items visits the existing keys of span, in order, until visit returns false.
func (v *View) Items(span Span, visit func(Item) bool) (err error) {
	s := valueReader{view: v}
	defer s.close()
	walkErr := s.walk(span, func(e *keyEntry) bool {
		r := v.recordAt(e, v.revision)
		if r == nil || r.tombstone {
			return true
		}
		err = s.complete(r)
		return err == nil && visit(Item{r})
	})
	return cmp.Or(err, walkErr)
}

// KV returns the serialized KeyValue of an item. The caller must not modify it.
func (v *View) KV(i Item) ([]byte, error) {
	s := valueReader{view: v}
	defer s.close()
	return s.kv(i.record)
}

// valueReader loads the values for one read. It takes them from memory where possible. Otherwise it
// opens a store reader, which it reopens if it needs a row that was committed later.
type valueReader struct {
	view   *View
	reader store.Reader
	key    []byte
	slab   byteSlab // holds copies of uncached values, because the reader's memory is valid only until Close
}

// kv returns the read-only serialized KeyValue of rec, and charges it to the meter.
func (r *valueReader) kv(rec *record) ([]byte, error) {
	kv, err := r.load(rec)
	if err == nil {
		err = r.charge(kv)
	}
	return kv, err
}

func (r *valueReader) load(rec *record) ([]byte, error) {
	isFirstRead := !rec.accessed.Load()
	if isFirstRead {
		rec.accessed.Store(true)
	}
	if kv := rec.kv(); kv != nil {
		return kv, nil
	}
	r.key = rec.ref().appendRowKey(r.key[:0])
	var value []byte
	if r.reader != nil {
		value = r.reader.Value(store.Key, r.key)
	}
	if value == nil { // no reader is open, or the row was committed and evicted after it was opened
		r.close() // close first: a commit that waits for the old reader would block opening a new one
		reader, err := r.view.openReader()
		if err != nil {
			return nil, fmt.Errorf("read values: %w", err)
		}
		r.reader = reader
		value = reader.Value(store.Key, r.key)
	}
	if value == nil {
		if r.view.tooOldFor(rec.main) {
			return nil, ErrViewTooOld
		}
		return nil, fmt.Errorf("read values: %w", missingRowError(rec.revision()))
	}
	var kv []byte
	// The record of a packed key is the reader's own, so it cannot tell of an earlier read.
	if len(value) <= largeValueBytes || !isFirstRead || rec.kind == copied {
		kv = r.view.cache.restore(rec, value)
	}
	if kv == nil {
		kv = r.slab.copy(value)
	}
	return kv, nil
}

func missingRowError(rev Revision) error {
	return fmt.Errorf("revision %v is in the index but has no row in the database: "+
		"the database file is damaged; restore it from a snapshot or another member", rev)
}

// complete reads the row of a partial record and fills in the missing fields.
func (r *valueReader) complete(rec *record) error {
	if rec.kind != partial {
		return nil
	}
	kv, err := r.load(rec)
	if err != nil {
		return err
	}
	f, err := Parse(kv)
	if err != nil {
		return fmt.Errorf("row %v: %w", rec.revision(), err)
	}
	rec.create = f.Create
	rec.version = f.Version
	rec.lease = f.Lease
	rec.kind = 0
	return nil
}

func (r *valueReader) close() {
	if r.reader != nil {
		r.reader.Close()
		r.reader = nil
	}
}

// byteSlab holds copies of small values, so that they share allocations.
type byteSlab []byte

// slabBytes is the maximum size of a byteSlab.
const slabBytes = 64 << 10

func (s *byteSlab) copy(value []byte) []byte {
	if len(value) > slabBytes/8 {
		return append([]byte(nil), value...)
	}
	if len(value) > cap(*s)-len(*s) { // start small, because most calls read a single value
		*s = make([]byte, 0, max(len(value), min(4*cap(*s), slabBytes)))
	}
	at := len(*s)
	*s = append(*s, value...)
	return slices.Clip((*s)[at:])
}
