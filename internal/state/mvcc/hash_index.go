package mvcc

import (
	"hash/maphash"
	"sync/atomic"
	"unsafe"

	"kvd/internal/base/prefetch"
)

// hashIndex finds the entry of a single key without descending the tree, which would incur a CPU
// cache miss at every level. Most requests name a single key.
//
// Views do not get a snapshot of the hash index: the writer modifies it in place while readers use
// it. This is safe because a reader asks each entry for its record at the view's revision. A key
// that was created later has no such record, and View.tooOldFor detects that a compaction may have
// removed a key.
//
// Once keys are packed, the hash index is partial, and a lookup that misses must fall back to the
// tree. It always contains every key that has a lease. It also contains every key that has
// compactable history, except for the keys of unsettled bulk deletions.
type hashIndex struct {
	seed    maphash.Seed
	partial atomic.Bool                       // set before the first key is omitted
	shards  [shardCount]atomic.Pointer[shard] // grown independently, so that no write stalls for long

	suggested      [maxSuggestions]atomic.Pointer[keyEntry]
	suggestedCount atomic.Uint32 // suggestions since the writer last collected them

	entries int   // writer only
	names   int64 // total length of the entries' keys
}

const (
	shardBits  = 8
	shardCount = 1 << shardBits
	minSlots   = 8

	maxSuggestions = 4096 // the writer adds this many in a few milliseconds

	prefetchKeys = 16 // number of keys that are prefetched together
)

// shard is a hash table with open addressing. A slot is nil, an entry or deletedSlot.
type shard struct {
	tags  []atomic.Uint32 // part of each entry's hash; stored before the slot
	slots []atomic.Pointer[keyEntry]
	used  int // number of non-nil slots; writer only
}

// deletedSlot marks a slot whose entry was removed. A lookup must continue probing past it.
var deletedSlot = &keyEntry{}

// newHashIndex returns a hash index with capacity for n entries.
func newHashIndex(seed maphash.Seed, n int) *hashIndex {
	slots := minSlots
	for slots*shardCount*5 < n*8 { // leave slack, because shards differ slightly in size
		slots *= 2
	}
	p := &hashIndex{seed: seed}
	for i := range p.shards {
		p.shards[i].Store(newShard(slots))
	}
	return p
}

func newShard(slots int) *shard {
	return &shard{tags: make([]atomic.Uint32, slots), slots: make([]atomic.Pointer[keyEntry], slots)}
}

func (h *hashIndex) hash(key []byte) (shard int, tag uint32, at uint64) {
	return splitHash(maphash.Bytes(h.seed, key))
}

func splitHash(h uint64) (shard int, tag uint32, at uint64) {
	return int(h >> (64 - shardBits)), uint32(h >> 24), h
}

// fill adds the entries that belong to the shards in [from, to). It fills one shard at a time,
// because a single shard fits in the CPU cache.
func (h *hashIndex) fill(entries []*keyEntry, hashes []uint64, from, to int) {
	var ends [shardCount]int // end of each shard's range in numbers
	for _, hash := range hashes {
		i, _, _ := splitHash(hash)
		ends[i]++
	}
	n := 0
	for i := from; i < to; i++ {
		n, ends[i] = n+ends[i], n
	}
	numbers := make([]uint32, n)
	for number, hash := range hashes {
		if i, _, _ := splitHash(hash); i >= from && i < to {
			numbers[ends[i]] = uint32(number)
			ends[i]++
		}
	}
	for _, number := range numbers {
		h.insert(entries[number], hashes[number])
	}
}

// find returns the entry of key, or nil. It may be called from any goroutine.
func (h *hashIndex) find(key []byte) *keyEntry {
	i, tag, at := h.hash(key)
	return h.shards[i].Load().find(key, tag, at)
}

func (s *shard) find(key []byte, tag uint32, at uint64) *keyEntry {
	mask := uint64(len(s.slots) - 1)
	for i := at & mask; ; i = (i + 1) & mask {
		e := s.slots[i].Load()
		if e == nil {
			return nil
		}
		if e == deletedSlot || s.tags[i].Load() != tag {
			continue
		}
		// The tag matches, so this is almost certainly the key. The key, the record and the value
		// are far apart in memory, so fetch them in parallel.
		if r := e.newest.Load(); r != nil {
			prefetch.Value(r.kvData.Load())
		}
		if e.key == string(key) {
			return e
		}
	}
}

// prefetch loads into the CPU cache what find will need for the given keys. A single lookup makes
// four dependent memory accesses. Processing several keys in stages lets those accesses overlap.
func (h *hashIndex) prefetch(keys [][]byte) {
	var lookups [prefetchKeys]struct {
		shard *shard
		tag   uint32
		at    uint64
		entry *keyEntry
	}
	for ; len(keys) > 0; keys = keys[min(len(keys), len(lookups)):] {
		batch := lookups[:min(len(keys), len(lookups))]
		for i := range batch {
			n, tag, at := h.hash(keys[i])
			s := h.shards[n].Load()
			at &= uint64(len(s.slots) - 1)
			batch[i].shard = s
			batch[i].tag = tag
			batch[i].at = at
			prefetch.Line(unsafe.Pointer(&s.slots[at]))
			prefetch.Line(unsafe.Pointer(&s.tags[at]))
		}
		for i := range batch {
			l := &batch[i]
			l.entry = l.shard.candidate(l.tag, l.at)
			prefetch.Line(unsafe.Pointer(l.entry))
		}
		for i := range batch {
			if e := batch[i].entry; e != nil {
				prefetch.Line(unsafe.Pointer(unsafe.StringData(e.key)))
				prefetch.Line(unsafe.Pointer(e.newest.Load()))
			}
		}
	}
}

// candidate returns the first entry whose tag matches, or nil.
func (s *shard) candidate(tag uint32, at uint64) *keyEntry {
	mask := uint64(len(s.slots) - 1)
	for i := at & mask; ; i = (i + 1) & mask {
		e := s.slots[i].Load()
		if e == nil || e != deletedSlot && s.tags[i].Load() == tag {
			return e
		}
	}
}

// add adds an entry for a key that has none.
func (h *hashIndex) add(e *keyEntry) {
	h.insert(e, maphash.String(h.seed, e.key))
	h.count(e, 1)
}

// count records that an entry was added (change is 1) or removed (change is -1). fill does not call
// count; its caller must.
func (h *hashIndex) count(e *keyEntry, change int) {
	h.entries += change
	h.names += int64(change * len(e.key))
}

func (h *hashIndex) insert(e *keyEntry, hash uint64) {
	i, tag, at := splitHash(hash)
	s := h.shards[i].Load()
	if (s.used+1)*4 > len(s.slots)*3 {
		s = h.grow(s)
		h.shards[i].Store(s)
	}
	s.insert(e, tag, at)
}

func (s *shard) insert(e *keyEntry, tag uint32, at uint64) {
	mask := uint64(len(s.slots) - 1)
	for i := at & mask; ; i = (i + 1) & mask {
		switch s.slots[i].Load() {
		case nil:
			s.used++
		case deletedSlot:
		default:
			continue
		}
		s.tags[i].Store(tag)
		s.slots[i].Store(e)
		return
	}
}

// grow copies a shard into a larger one, or into one of the same size if many of its slots are
// deleted. Concurrent readers continue to use the old shard.
func (h *hashIndex) grow(old *shard) *shard {
	live := 0
	for i := range old.slots {
		if e := old.slots[i].Load(); e != nil && e != deletedSlot {
			live++
		}
	}
	slots := len(old.slots)
	if live*2 >= slots {
		slots *= 2
	}
	s := newShard(slots)
	for i := range old.slots {
		if e := old.slots[i].Load(); e != nil && e != deletedSlot {
			_, tag, at := h.hash(bytesOf(e.key))
			s.insert(e, tag, at)
		}
	}
	return s
}

// remove removes e if it is present.
func (h *hashIndex) remove(e *keyEntry) {
	i, _, at := h.hash(bytesOf(e.key))
	s := h.shards[i].Load()
	mask := uint64(len(s.slots) - 1)
	for i := at & mask; ; i = (i + 1) & mask {
		switch s.slots[i].Load() {
		case e:
			s.slots[i].Store(deletedSlot)
			h.count(e, -1)
			return
		case nil:
			return
		}
	}
}

// suggest asks the writer to add e to the hash index. Any goroutine may call it. Suggestions are
// best effort and may be dropped.
func (h *hashIndex) suggest(e *keyEntry) {
	if h.suggestedCount.Load() < maxSuggestions {
		h.suggested[(h.suggestedCount.Add(1)-1)%maxSuggestions].Store(e)
	}
}

// suggestions yields the entries that were suggested since the last call.
func (h *hashIndex) suggestions(yield func(*keyEntry) bool) {
	for i := range min(h.suggestedCount.Swap(0), maxSuggestions) {
		if e := h.suggested[i].Swap(nil); e != nil && !yield(e) {
			return
		}
	}
}
