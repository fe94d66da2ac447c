package mvcc

import (
	"fmt"
	"sync/atomic"
	"unsafe"

	"kvd/internal/wire"
)

// record is one change of a key: the newest, or one that was overwritten so recently that
// watchers may still ask for it. All fields but kvData, previous, accessed and kept are set
// before the record is published, and never change.
type record struct {
	main    int64
	create  int64 // 0 for a tombstone
	version int64 // 0 for a tombstone
	lease   int64
	// kvData points to the row's value, the serialized KeyValue, of kvSize bytes. It is
	// there until the row is on disk, and then for as long as the cache keeps it. It is
	// not a slice, because a long range would have to fetch that from memory, too, for
	// every key.
	kvData    atomic.Pointer[byte]
	previous  atomic.Pointer[record] // the record that this one overwrote; nil once that is in the history
	kvSize    uint32
	sub       int32
	accessed  atomic.Bool // was read since the cache last looked at it, or overwrote a record that was
	tombstone bool
	kept      bool // is in the cache's queue of values that were read; only for the writer
	kind      recordKind
}

type recordKind uint8

const (
	_       recordKind = iota
	bulk               // the tombstone within a bulkDeletion, which stands for all its keys; see keyEntry.before
	partial            // made from a rowRef for one reader: create, version and lease are only in the row
	copied             // within a copiedRecord
)

// kv returns the serialized KeyValue if it is in memory, else nil. It is never empty in
// memory: it has at least the key, except in the row that BumpRevision writes, which is
// never kept here.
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

// restoreKV puts back a KeyValue that was read from disk, unless another reader was faster.
func (r *record) restoreKV(kv []byte) bool {
	return uint32(len(kv)) == r.kvSize && r.kvData.CompareAndSwap(nil, unsafe.SliceData(kv))
}

// dropKV removes the KeyValue from memory and returns its size, 0 if it was not there.
func (r *record) dropKV() int64 {
	if r.kvData.Swap(nil) == nil {
		return 0
	}
	return int64(r.kvSize)
}

func (r *record) revision() Revision { return Revision{r.main, int64(r.sub)} }

func (r *record) ref() rowRef { return newRowRef(r.main, r.sub, r.tombstone) }

// keyEntry is a key in the index, with all its records since the last compaction: newest,
// from there the previous ones that are still in Keyspace.recent, and then references to
// the rows of older ones. To move a record into the history, the writer first adds the
// reference and then cuts the record off. Readers look at the records first, so they find
// every change in one of the two.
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

// recordAt is find for callers that need a record; it may be a partial one.
func (v *View) recordAt(e *keyEntry, rev int64) *record {
	if r := e.newest.Load(); r.main <= rev && v.changes == 0 {
		return r
	}
	return orPartial(v.find(e, rev))
}

// orPartial returns the record that find has found, or a partial one for its reference.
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

// compactable reports whether a compaction could remove anything of the key with this newest record.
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

// encodedSize returns the length of what encode returns for a key and a value of these lengths.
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

// encode serializes a KeyValue as etcd does: fields in ascending order,
// default values left out.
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

// Parse reads a serialized KeyValue, and ignores unknown fields. The result aliases b.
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
