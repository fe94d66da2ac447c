package mvcc

import "kvd/internal/base/threshold"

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
