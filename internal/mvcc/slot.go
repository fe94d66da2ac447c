package mvcc

import (
	"sort"
	"strings"
	"sync/atomic"
	"unsafe"
)

// A leaf of the index holds each key in one of three forms, which the lowest bits of the pointer tell:
//
//	            pack: no history, no lease, no value in memory
//	keyEntry ─────────────────────────────────────────────────▶ packed key
//	   ▲  ▲                                                       │  │
//	   │  └── the writer names it, or a reader caches its value ──┘  │ bulk deletion
//	   │                                                             ▼
//	   └────── the writer names it, at the latest in Settle ───── deletedKey
//
// Each form says the same about the revisions that the one before knew. So a slot is changed in place,
// also if views share it, and a view that has its own copy of the slot keeps the older form.
const (
	packedTag  = 1
	deletedTag = 2
)

// keyRef points to a key in any of its forms.
type keyRef struct{ p unsafe.Pointer }

func refOf(e *keyEntry) keyRef { return keyRef{unsafe.Pointer(e)} }

func refOfDeleted(d *deletedKey) keyRef { return keyRef{unsafe.Add(unsafe.Pointer(d), deletedTag)} }

// entry returns nil if the key has another form.
func (k keyRef) entry() *keyEntry {
	if uintptr(k.p)&(packedTag|deletedTag) != 0 {
		return nil
	}
	return (*keyEntry)(k.p)
}

func (k keyRef) isPacked() bool { return uintptr(k.p)&packedTag != 0 }

// deleted may only be called for a key of that form.
func (k keyRef) deleted() *deletedKey { return (*deletedKey)(unsafe.Add(k.p, -deletedTag)) }

// name returns the key in two parts, without a copy.
func (k keyRef) name() (prefix, suffix string) {
	if e := k.entry(); e != nil {
		return "", e.key
	}
	if !k.isPacked() {
		k = k.deleted().key
	}
	prefix, suffix, _ = k.packedName()
	return prefix, suffix
}

func (k keyRef) key() string {
	prefix, suffix := k.name()
	return prefix + suffix
}

// compare is strings.Compare(k.key(), key).
func (k keyRef) compare(key string) int {
	prefix, suffix := k.name()
	if !strings.HasPrefix(key, prefix) {
		return strings.Compare(prefix, key)
	}
	return strings.Compare(suffix, key[len(prefix):])
}

// unpack returns a new entry for a key that has none, with r as the memory for its record.
func (k keyRef) unpack(r *record) *keyEntry {
	e := &keyEntry{key: k.key()}
	if k.isPacked() {
		k.packedRow().fillRecord(r)
	} else {
		r = k.deleted().before // the tombstone
	}
	e.newest.Store(r)
	return e
}

// slot is the place of a key in a leaf.
type slot struct{ p unsafe.Pointer }

func (s *slot) load() keyRef   { return keyRef{atomic.LoadPointer(&s.p)} }
func (s *slot) store(k keyRef) { atomic.StorePointer(&s.p, k.p) }

// read returns the entry of the key for a reader. If it has none, the reader gets one of its own.
func (s *slot) read() *keyEntry {
	if p := atomic.LoadPointer(&s.p); uintptr(p)&(packedTag|deletedTag) == 0 {
		return (*keyEntry)(p)
	}
	return s.readCopy()
}

func (s *slot) readCopy() *keyEntry {
	k := s.load()
	if e := k.entry(); e != nil {
		return e
	}
	r := &copiedRecord{record: record{kind: copied}, slot: s, packed: k}
	r.entry = k.unpack(&r.record)
	return r.entry
}

// copiedRecord is the record of an entry that a reader has made of a packed key.
type copiedRecord struct {
	record // must be first, see install
	entry  *keyEntry
	slot   *slot // nil once others may know the record
	packed keyRef
}

// install puts the entry of a copied record in the place of the packed key, so that the next reader finds the
// value in it. If the slot has changed meanwhile, the copy stays the reader's own.
func (r *record) install() {
	c := (*copiedRecord)(unsafe.Pointer(r))
	if s, e, packed := c.slot, c.entry, c.packed; s != nil {
		c.slot, c.entry, c.packed = nil, nil, keyRef{}
		atomic.CompareAndSwapPointer(&s.p, packed.p, unsafe.Pointer(e))
	}
}

// appendSlots is append for slots that readers may change meanwhile.
func appendSlots(to, from []slot) []slot {
	for i := range from {
		to = append(to, slot(from[i].load()))
	}
	return to
}

// searchSlots returns how many of the sorted slots have a key that is less than key.
func searchSlots(slots []slot, key string) int {
	return sort.Search(len(slots), func(i int) bool { return slots[i].load().compare(key) >= 0 })
}

// stringOf and bytesOf convert without a copy, for keys that are only compared.
func stringOf(key []byte) string { return unsafe.String(unsafe.SliceData(key), len(key)) }
func bytesOf(key string) []byte  { return unsafe.Slice(unsafe.StringData(key), len(key)) }
