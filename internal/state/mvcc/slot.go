package mvcc

import (
	"sort"
	"strings"
	"sync/atomic"
	"unsafe"
)

// Tags in the two lowest bits of a keyRef. A keyRef without a tag points to a keyEntry.
const (
	packedTag  = 1
	deletedTag = 2
)

// keyRef is a tagged pointer to a key in one of three representations. It is a single word, so a
// slot is small and can be replaced atomically.
//
//	low bits   points to                         kept alive
//	00         a keyEntry                        the entry
//	x1         a key inside a packed block       the whole block
//	10         2 bytes into a deletedKey         the bulk deletion's list of keys
//
// A key moves between the representations as follows:
//
//	            pack: no history, no lease, no value in memory
//	keyEntry ─────────────────────────────────────────────────▶ packed key
//	   ▲  ▲                                                       │  │
//	   │  └─ the writer looks it up, or a reader caches its value ┘  │ bulk deletion
//	   │                                                             ▼
//	   └──── the writer looks it up, at the latest in Settle ──── deletedKey
//
// The tags are unambiguous because keyEntry and deletedKey contain pointers and are therefore
// word-aligned, while packed keys start at odd addresses.
//
// A keyRef is safe for the garbage collector because it is always an unsafe.Pointer to a byte
// inside a live Go allocation. The collector treats an interior pointer as a reference to the whole
// object. Tags are added and removed with unsafe.Add, and a uintptr is never converted back to a
// pointer. No memory is freed or reused manually.
//
// A keyRef is safe for concurrent readers because the target is fully initialized before the keyRef
// is stored in a slot, and a reader that has loaded a keyRef keeps the target alive. When a key
// changes its representation, reads at earlier revisions still give the same results. A slot can
// therefore be updated in place even while views share it, and a view with its own copy of the slot
// can keep using the old representation.
type keyRef struct{ p unsafe.Pointer }

func refOf(e *keyEntry) keyRef { return keyRef{unsafe.Pointer(e)} }

func refOfDeleted(d *deletedKey) keyRef { return keyRef{unsafe.Add(unsafe.Pointer(d), deletedTag)} }

// entry returns the keyEntry that k points to, or nil if the key has another representation.
func (k keyRef) entry() *keyEntry {
	if uintptr(k.p)&(packedTag|deletedTag) != 0 {
		return nil
	}
	return (*keyEntry)(k.p)
}

func (k keyRef) isPacked() bool { return uintptr(k.p)&packedTag != 0 }

// deleted returns the deletedKey that k points to. The key must be neither an entry nor packed.
func (k keyRef) deleted() *deletedKey { return (*deletedKey)(unsafe.Add(k.p, -deletedTag)) }

// name returns the key as a prefix and a suffix, without copying it.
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

// compare is equivalent to strings.Compare(k.key(), key), but does not allocate.
func (k keyRef) compare(key string) int {
	prefix, suffix := k.name()
	if !strings.HasPrefix(key, prefix) {
		return strings.Compare(prefix, key)
	}
	return strings.Compare(suffix, key[len(prefix):])
}

// unpack returns a new entry for a key that has none. If the key is packed, unpack fills in r and
// uses it as the entry's record.
func (k keyRef) unpack(r *record) *keyEntry {
	e := &keyEntry{key: k.key()}
	if k.isPacked() {
		k.packedRow().fillRecord(r)
	} else {
		r = k.deleted().before // the shared tombstone
	}
	e.newest.Store(r)
	return e
}

// slot holds the keyRef of one key in a leaf. Both the writer and readers (see record.install) may
// update a published slot, so concurrent accesses must be atomic.
type slot struct{ p unsafe.Pointer }

func (s *slot) load() keyRef   { return keyRef{atomic.LoadPointer(&s.p)} }
func (s *slot) store(k keyRef) { atomic.StorePointer(&s.p, k.p) }

// read returns the key's entry for a reader. If the key has no entry, the reader gets a private
// one.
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

// copiedRecord is the record of a private entry that a reader unpacked. A record of kind copied is
// always the first field of a copiedRecord, which makes the pointer conversion in install valid.
type copiedRecord struct {
	record // must be the first field
	entry  *keyEntry
	slot   *slot // nil once the record may be visible to other goroutines
	packed keyRef
}

// install replaces the packed key with the reader's private entry, so that later readers find the
// cached value. If the slot has changed in the meantime, the compare-and-swap fails and the entry
// stays private. r.kind must be copied.
func (r *record) install() {
	c := (*copiedRecord)(unsafe.Pointer(r))
	if s, e, packed := c.slot, c.entry, c.packed; s != nil {
		c.slot = nil
		c.entry = nil
		c.packed = keyRef{}
		atomic.CompareAndSwapPointer(&s.p, packed.p, unsafe.Pointer(e))
	}
}

// appendSlots is like append, but loads each slot atomically, because readers may be updating it.
func appendSlots(to, from []slot) []slot {
	for i := range from {
		to = append(to, slot(from[i].load()))
	}
	return to
}

// searchSlots returns the number of sorted slots whose key is less than key.
func searchSlots(slots []slot, key string) int {
	return sort.Search(len(slots), func(i int) bool { return slots[i].load().compare(key) >= 0 })
}

// stringOf and bytesOf convert between bytes and strings without copying. The bytes must not be
// modified while the string is in use.
func stringOf(key []byte) string { return unsafe.String(unsafe.SliceData(key), len(key)) }
func bytesOf(key string) []byte  { return unsafe.Slice(unsafe.StringData(key), len(key)) }
