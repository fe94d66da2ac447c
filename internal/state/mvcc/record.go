package mvcc

import (
	"fmt"
	"sort"
	"sync/atomic"
	"unsafe"

	"kvd/internal/base/wire"
)

// record is one change to a key: either the newest change, or one that was overwritten so recently
// that watchers may still request it. All fields except kvData, previous, accessed and kept are set
// before the record is published, and are immutable afterward.
type record struct {
	main    int64
	create  int64 // 0 for a tombstone
	version int64 // 0 for a tombstone
	lease   int64
	// kvData points to the row's value, a serialized KeyValue of kvSize bytes. It is set until the
	// row is on disk, and after that for as long as the cache keeps the value. It points to the
	// bytes rather than to a slice, because loading a slice header would add a CPU cache miss for
	// every key of a range read.
	//
	// Rebuilding the slice with unsafe.Slice is safe: the pointer keeps the bytes alive, the bytes
	// and kvSize are immutable, and restoreKV accepts only a value of exactly kvSize bytes.
	// Eviction only clears the pointer, so a slice that a reader has already obtained remains
	// valid.
	kvData    atomic.Pointer[byte]
	previous  atomic.Pointer[record] // the record that this one overwrote; nil once that has moved to the history
	kvSize    uint32
	sub       int32
	accessed  atomic.Bool // read since the cache's last check, or small and replaces a record that had been read
	tombstone bool
	kept      bool // in the cache's read queue; writer only
	kind      recordKind
}

type recordKind uint8

const (
	_       recordKind = iota
	bulk               // the tombstone shared by all keys of a bulkDeletion; see keyEntry.before
	partial            // built from a rowRef for one reader; lacks create, version and lease
	copied             // embedded in a copiedRecord
)

// kv returns the serialized KeyValue if it is in memory, and nil otherwise. A KeyValue in memory is
// never empty, because it contains at least the key. The empty row that BumpRevision writes is
// never cached.
func (r *record) kv() []byte {
	if p := r.kvData.Load(); p != nil {
		return unsafe.Slice(p, r.kvSize)
	}
	return nil
}

// setKV sets the serialized KeyValue of a new record.
func (r *record) setKV(kv []byte) {
	r.kvSize = uint32(len(kv))
	r.kvData.Store(unsafe.SliceData(kv))
}

// restoreKV attaches a KeyValue that was read from disk. It returns false if another reader did so
// first, or if the size does not match.
func (r *record) restoreKV(kv []byte) bool {
	return uint32(len(kv)) == r.kvSize && r.kvData.CompareAndSwap(nil, unsafe.SliceData(kv))
}

// dropKV drops the KeyValue from memory and returns its size, or 0 if it was not in memory.
func (r *record) dropKV() int64 {
	if r.kvData.Swap(nil) == nil {
		return 0
	}
	return int64(r.kvSize)
}

func (r *record) revision() Revision { return Revision{r.main, int64(r.sub)} }

func (r *record) ref() rowRef { return newRowRef(r.main, r.sub, r.tombstone) }

// keyEntry is an unpacked key with all its changes since the last compaction. The newest field
// points to a chain of records, which includes the overwritten records that Keyspace.recent still
// needs. The history field holds references to the rows of older changes.
//
// The writer modifies an entry while readers use it. To move a record to the history, the writer
// first appends the reference and then unlinks the record. Readers search the records first and the
// history second, so they find every change in at least one of the two.
type keyEntry struct {
	key     string
	newest  atomic.Pointer[record]
	history atomic.Pointer[history]
}

// find returns the newest change whose main revision is at most rev. The record is nil if
// only a reference to the row is left.
func (e *keyEntry) find(rev int64) (rowRef, *record) {
	for r := e.newest.Load(); r != nil; r = e.before(r) {
		if r.main <= rev {
			return r.ref(), r
		}
	}
	refs := e.history.Load().all()
	if i := countUpTo(refs, rev); i > 0 {
		return refs[i-1], nil
	}
	return rowRef{}, nil
}

// recordAt is like find, but returns a record, which may be partial. It returns nil if the key has
// no change at or before rev.
func (v *View) recordAt(e *keyEntry, rev int64) *record {
	if r := e.newest.Load(); r.main <= rev && v.changes == 0 {
		return r
	}
	return orPartial(v.find(e, rev))
}

// orPartial converts the result of find into a record. If only the reference is left, it returns a
// partial record.
func orPartial(m rowRef, r *record) *record {
	if r == nil && !m.isZero() {
		return m.partialRecord()
	}
	return r
}

// tombstoneAt returns the newest tombstone of main revision rev.
func (e *keyEntry) tombstoneAt(rev int64) rowRef {
	for r := e.newest.Load(); r != nil && r.main >= rev; r = e.before(r) {
		if r.main == rev && r.tombstone {
			return r.ref()
		}
	}
	refs := e.history.Load().all()
	for i := countUpTo(refs, rev) - 1; i >= 0 && refs[i].main() == rev; i-- {
		if refs[i].tombstone() {
			return refs[i]
		}
	}
	return rowRef{}
}

// compactable reports whether a compaction could remove any state of the key, given its newest
// record.
func (e *keyEntry) compactable(newest *record) bool {
	return newest.tombstone || newest.previous.Load() != nil || e.history.Load() != nil
}

// The fields of mvccpb.KeyValue.
const (
	fieldKey     = 1
	fieldCreate  = 2
	fieldMod     = 3
	fieldVersion = 4
	fieldValue   = 5
	fieldLease   = 6
)

// encodedSize returns the length of the output of encode, given the lengths of the key and the
// value.
func encodedSize(key int, create, mod, version int64, value int, lease int64) int {
	n := wire.SizeInt(fieldCreate, uint64(create)) + wire.SizeInt(fieldMod, uint64(mod)) +
		wire.SizeInt(fieldVersion, uint64(version)) + wire.SizeInt(fieldLease, uint64(lease))
	if key > 0 {
		n += wire.SizeBytes(fieldKey, key)
	}
	if value > 0 {
		n += wire.SizeBytes(fieldValue, value)
	}
	return n
}

// encode serializes a KeyValue exactly as etcd does: fields are in ascending order, and default
// values are omitted.
func encode(key string, create, mod, version int64, value []byte, lease int64) []byte {
	b := make([]byte, 0, encodedSize(len(key), create, mod, version, len(value), lease))
	b = wire.AppendNonEmpty(b, fieldKey, key)
	b = wire.AppendInt(b, fieldCreate, uint64(create))
	b = wire.AppendInt(b, fieldMod, uint64(mod))
	b = wire.AppendInt(b, fieldVersion, uint64(version))
	b = wire.AppendNonEmpty(b, fieldValue, value)
	return wire.AppendInt(b, fieldLease, uint64(lease))
}

// KeyValue is a decoded KeyValue message, for callers that need its fields.
type KeyValue struct {
	Key, Value                  []byte // read-only
	Create, Mod, Version, Lease int64
}

// Parse decodes a serialized KeyValue and ignores unknown fields. The result aliases b.
func Parse(b []byte) (kv KeyValue, err error) {
	r := wire.Read(b)
	for r.Next() {
		switch {
		case r.IsBytes(fieldKey):
			kv.Key = r.Bytes
		case r.IsVarint(fieldCreate):
			kv.Create = int64(r.Uint)
		case r.IsVarint(fieldMod):
			kv.Mod = int64(r.Uint)
		case r.IsVarint(fieldVersion):
			kv.Version = int64(r.Uint)
		case r.IsBytes(fieldValue):
			kv.Value = r.Bytes
		case r.IsVarint(fieldLease):
			kv.Lease = int64(r.Uint)
		}
	}
	if err := r.Err(); err != nil {
		return KeyValue{}, fmt.Errorf("parse key-value: %w", err)
	}
	return kv, nil
}

// rowRef identifies the row of a change whose record is no longer in memory. There is one for every
// historical change, so it is small and contains no pointers for the garbage collector to scan. The
// zero value refers to no row.
type rowRef struct {
	mainHigh, mainLow uint32 // main revision
	sub               uint32 // the highest bit is set for a tombstone
}

const tombstoneBit = 1 << 31

func newRowRef(main int64, sub int32, tombstone bool) rowRef {
	m := rowRef{uint32(uint64(main) >> 32), uint32(main), uint32(sub)}
	if tombstone {
		m.sub |= tombstoneBit
	}
	return m
}

func (r rowRef) main() int64        { return int64(uint64(r.mainHigh)<<32 | uint64(r.mainLow)) }
func (r rowRef) tombstone() bool    { return r.sub&tombstoneBit != 0 }
func (r rowRef) isZero() bool       { return r == rowRef{} }
func (r rowRef) revision() Revision { return Revision{r.main(), int64(r.sub &^ tombstoneBit)} }

// live reports whether r refers to a row that is not a tombstone.
func (r rowRef) live() bool { return !r.isZero() && !r.tombstone() }

// appendRowKey appends the key of the row.
func (r rowRef) appendRowKey(b []byte) []byte {
	b = r.revision().AppendRowKey(b)
	if r.tombstone() {
		b = append(b, tombstoneSuffix)
	}
	return b
}

// partialRecord returns a record with the fields that are known without reading the row.
func (r rowRef) partialRecord() *record {
	return &record{main: r.main(), sub: int32(r.sub &^ tombstoneBit), tombstone: r.tombstone(), kind: partial}
}

// history holds the references to a key's older rows, oldest first. Only the writer appends to it.
// A new reference becomes visible to readers when n is updated.
type history struct {
	refs []rowRef // only the first n are valid
	n    atomic.Int64
}

func (h *history) all() []rowRef {
	if h == nil {
		return nil
	}
	return h.refs[:h.n.Load()]
}

// countUpTo returns the number of leading refs whose revision is at most rev.
func countUpTo(refs []rowRef, rev int64) int {
	return sort.Search(len(refs), func(i int) bool { return refs[i].main() > rev })
}

// appendHistory adds a reference. Only the writer calls it.
func (e *keyEntry) appendHistory(m rowRef) { e.appendHistoryGrowing(m, 4) }

// appendHistoryGrowing is like appendHistory, but grows a full history by at least minGrowth
// elements.
func (e *keyEntry) appendHistoryGrowing(m rowRef, minGrowth int) {
	p := e.history.Load()
	old := p.all()
	if p == nil || len(old) == len(p.refs) {
		p = &history{refs: make([]rowRef, len(old)+len(old)/2+minGrowth)}
		copy(p.refs, old)
		defer e.history.Store(p)
	}
	p.refs[len(old)] = m
	p.n.Store(int64(len(old) + 1))
}

// setHistory replaces the history of the key.
func (e *keyEntry) setHistory(refs []rowRef) {
	if len(refs) == 0 {
		e.history.Store(nil)
		return
	}
	p := &history{refs: refs}
	p.n.Store(int64(len(refs)))
	e.history.Store(p)
}
