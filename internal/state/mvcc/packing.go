package mvcc

import (
	"encoding/binary"
	"math/bits"
	"unsafe"

	"kvd/internal/base/threshold"
)

// In a large keyspace, the writer periodically makes a pass over the leaves and packs the keys that
// have no history, no lease and no value in memory.

const (
	// A pass begins once the number of candidates (see packing.candidates) exceeds 1/passDivisor of
	// all keys and half of Options.PackAbove.
	passDivisor = 16

	// The unit of work is the inspection of one slot, which takes a few nanoseconds.
	entryWork   = 32 // inspecting an entry
	packWork    = 16 // writing a key into a block
	stepWork    = 500_000
	workPerKey  = 400 // added to a step for each new candidate, so that passes keep up with writes
	maxStepWork = 10 * stepWork
)

// packing is the state of the packing passes.
type packing struct {
	above      int    // nothing is packed unless there are more keys than this
	candidates int    // entries that were created or lost their history since the last pass began
	counted    int    // value of candidates at the last step
	running    bool   // a pass is in progress
	next       string // key at which the pass resumes
	builder    blockBuilder
}

// packStep performs one step of a pass, if a pass is running or due.
func (k *Keyspace) packStep() {
	p := &k.packing
	keys := int(k.index.root.keys)
	work := min(stepWork+(p.candidates-p.counted)*workPerKey, maxStepWork)
	if !p.running && keys > p.above && p.candidates > max(p.above/2, keys/passDivisor) {
		p.running = true
		p.next = ""
		p.candidates = 0
		k.hashIndex.partial.Store(true)
	}
	p.counted = p.candidates
	if !p.running {
		return
	}
	p.running = false
	k.index.root.scanBetween(p.next, "", nil, func(leaf *node, from, _ int) bool {
		if work <= 0 {
			p.running = true
			p.next = leaf.slots[from].load().key()
			return false
		}
		work -= k.packLeaf(leaf)
		return true
	})
}

// packLeaf builds a new block from the leaf's packable entries and its keys that are
// already packed. It returns the work done.
func (k *Keyspace) packLeaf(leaf *node) (work int) {
	due := false
	for i := 0; i < len(leaf.slots) && !due; i++ {
		work++
		if e := leaf.slots[i].load().entry(); e != nil {
			work += entryWork
			due = e.packable()
		}
	}
	if !due {
		return work
	}
	threshold.Crossed(threshold.PackedKeys)
	b := &k.packing.builder
	for i := range leaf.slots {
		s := &leaf.slots[i]
		work += packWork
		if key := s.load(); key.isPacked() {
			prefix, suffix := key.name()
			b.add(s, prefix, suffix, key.packedRow())
		} else if e := key.entry(); e != nil && e.packable() {
			r := e.newest.Load()
			b.add(s, "", e.key, row{create: r.create, version: r.version, ref: r.ref(), kvSize: r.kvSize})
			k.hashIndex.remove(e)
			work += 2 * entryWork
		}
	}
	k.index.setBlockBytes(leaf, b.finish())
	return work
}

// packable reports whether e can be packed without losing information: it has no history, no lease
// and no value in memory. The last condition implies that its row is on disk.
func (e *keyEntry) packable() bool {
	r := e.newest.Load()
	return !e.compactable(r) && r.lease == 0 && r.kvData.Load() == nil
}

// entry returns the entry of key for the writer to modify, or nil if the key is not in the index.
// It unpacks the key if necessary, and ensures that the entry is in the hash index.
func (k *Keyspace) entry(key []byte) *keyEntry {
	if e := k.hashIndex.find(key); e != nil || !k.hashIndex.partial.Load() {
		return e
	}
	leaf := k.index.root.leafFor(stringOf(key))
	s := leaf.find(stringOf(key))
	if s == nil {
		return nil
	}
	ref := s.load()
	e := ref.entry()
	if e == nil {
		e = ref.unpack(&record{})
		s.store(refOf(e))
		k.index.forgetUnusedBlock(leaf)
		k.packing.candidates++
	}
	k.hashIndex.add(e)
	return e
}

// findEntry returns the entry of key for a reader, or nil.
func findEntry(index *node, hashIndex *hashIndex, key []byte) *keyEntry {
	if e := hashIndex.find(key); e != nil || !hashIndex.partial.Load() {
		return e
	}
	s := index.find(stringOf(key))
	if s == nil {
		return nil
	}
	if e := s.load().entry(); e != nil { // a reader installed this entry, so the key is being read repeatedly
		hashIndex.suggest(e)
		return e
	}
	return s.read()
}

// indexSuggested adds the entries that readers have suggested to the hash index. A reader suggests
// an entry when it misses in the hash index but finds the entry in the tree.
func (k *Keyspace) indexSuggested() {
	for e := range k.hashIndex.suggestions {
		if k.hashIndex.find(bytesOf(e.key)) != nil {
			continue
		}
		if s := k.index.root.find(e.key); s != nil && s.load() == refOf(e) {
			k.hashIndex.add(e)
		}
	}
}

// The packed keys of a leaf are stored in one block of bytes. The block is immutable and contains
// no pointers for the garbage collector to scan. All numbers are varints.
//
//	block:  length, prefix │ key │ key │ …
//	key:    offset from the start of the block │ length, suffix │ main, sub, main - create, version, kvSize
//
// Each key is padded to start at an odd address, so a plain pointer to it already has packedTag
// set. Only such interior pointers keep the block alive; nothing stores the address of its start.

// minBlockBytes is the minimum size of a block. The Go allocator may place smaller pointer-free
// objects at odd addresses, which would invert the tag.
const minBlockBytes = 16

// row holds the fields of a stored row that the index needs.
type row struct {
	key                    string
	create, version, lease int64
	ref                    rowRef
	kvSize                 uint32
}

// fillRecord copies the fields of r into dst.
func (r row) fillRecord(dst *record) {
	dst.main = r.ref.main()
	dst.sub = int32(r.ref.revision().Sub)
	dst.tombstone = r.ref.tombstone()
	dst.kvSize = r.kvSize
	dst.create = r.create
	dst.version = r.version
	dst.lease = r.lease
}

// keyBuffer holds copies of keys until it is reset.
type keyBuffer []byte

func (b *keyBuffer) add(prefix, suffix string) string {
	at := len(*b)
	*b = append(append(*b, prefix...), suffix...)
	return stringOf((*b)[at:])
}

// blockBuilder packs keys into blocks. It reuses its buffers from one block to the next.
type blockBuilder struct {
	rows    []row // by key
	slots   []*slot
	keys    keyBuffer
	block   []byte
	offsets []int
}

// add adds the next key, given as a prefix and a suffix. finish will point s to the packed key.
func (b *blockBuilder) add(s *slot, prefix, suffix string, w row) {
	w.key = b.keys.add(prefix, suffix)
	b.rows = append(b.rows, w)
	b.slots = append(b.slots, s)
}

// finish builds a block from the added keys and points their slots into it. It returns the size of
// the block.
func (b *blockBuilder) finish() (bytes int) {
	if len(b.rows) == 0 {
		return 0
	}
	first := b.rows[0].key
	shared := commonPrefix(first, b.rows[len(b.rows)-1].key)
	out := appendString(b.block[:0], first[:shared])
	offsets := b.offsets[:0]
	for i := range b.rows {
		if len(out)%2 != packedTag {
			out = append(out, 0)
		}
		w := &b.rows[i]
		at := len(out)
		out = appendString(binary.AppendUvarint(out, uint64(at)), w.key[shared:])
		offsets = append(offsets, at)
		for _, n := range [...]int64{w.ref.main(), int64(w.ref.sub), w.ref.main() - w.create, w.version, int64(w.kvSize)} {
			out = binary.AppendUvarint(out, uint64(n))
		}
	}
	block := make([]byte, max(len(out)+1, minBlockBytes)) // the extra byte keeps a blockReader inside the allocation
	copy(block, out)
	for i, s := range b.slots {
		s.store(keyRef{unsafe.Pointer(&block[offsets[i]])})
	}
	clear(b.slots)
	b.rows = b.rows[:0]
	b.slots = b.slots[:0]
	b.keys = b.keys[:0]
	b.block = out
	b.offsets = offsets
	return len(block)
}

func appendString(b []byte, s string) []byte {
	return append(binary.AppendUvarint(b, uint64(len(s))), s...)
}

// commonPrefix returns the length of the common prefix of a and b.
func commonPrefix(a, b string) (n int) {
	length := min(len(a), len(b))
	for ; n+8 <= length; n += 8 {
		if differ := binary.LittleEndian.Uint64(bytesOf(a)[n:]) ^ binary.LittleEndian.Uint64(bytesOf(b)[n:]); differ != 0 {
			return n + bits.TrailingZeros64(differ)/8
		}
	}
	for n < length && a[n] == b[n] {
		n++
	}
	return n
}

// blockReader decodes a packed block or a sorted run through an unsafe pointer, without bounds
// checks. It must be used only on bytes that this package encoded. At least one byte must follow
// the last field, because a pointer past the end of an allocation is invalid for the garbage
// collector. The strings that it returns alias the underlying bytes.
type blockReader struct{ p unsafe.Pointer }

func (r *blockReader) number() (n int64) {
	for shift := uint(0); ; shift += 7 {
		b := *(*byte)(r.p)
		r.p = unsafe.Add(r.p, 1)
		n |= int64(b&0x7f) << (shift & 63)
		if b < 0x80 {
			return n
		}
	}
}

func (r *blockReader) string() string {
	n := r.number()
	s := unsafe.String((*byte)(r.p), n)
	r.p = unsafe.Add(r.p, n)
	return s
}

// packedName returns the name of a packed key, and a reader positioned at the key's numeric fields.
func (k keyRef) packedName() (prefix, suffix string, numbers blockReader) {
	r := blockReader(k)
	start := blockReader{unsafe.Add(k.p, -r.number())}
	suffix = r.string()
	return start.string(), suffix, r
}

// packedRow returns the row of a packed key, without the name.
func (k keyRef) packedRow() row {
	_, _, numbers := k.packedName()
	return numbers.row()
}

func (r *blockReader) row() (w row) {
	main := r.number()
	w.ref = newRowRef(main, int32(r.number()), false)
	w.create = main - r.number()
	w.version = r.number()
	w.kvSize = uint32(r.number())
	return w
}
