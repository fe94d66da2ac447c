package mvcc

import (
	"bytes"
	"slices"
	"sync/atomic"
)

// recordOverhead is the cost of a cached value in addition to its length.
const recordOverhead = 24

// installedEntryBytes is the size of a copiedRecord and its keyEntry, with a key of typical length.
const installedEntryBytes = 192

// unreadShare limits values that have never been read to 1/unreadShare of the budget, so that a
// write-only workload does not fill the cache.
const unreadShare = 4

// largeValueBytes is the size above which a value is cached only after it is read, in most cases twice. The page
// cache holds a copy anyway, and kube-apiserver reads most of its objects only once.
const largeValueBytes = 1 << 10

// admitOneIn is the admission rate of a full cache: it keeps one in this many of the values that
// readers load. A frequently read value is soon admitted. Admitting a value that is read only once
// would waste a keyEntry, evict another value, and require the key to be packed again.
const admitOneIn = 8

// cache limits the memory used by values whose rows are on disk. It evicts with the second-chance
// algorithm. The writer owns the cache, but any reader may call restore.
type cache struct {
	budget     int64
	used       atomic.Int64
	offered    atomic.Uint32                  // values offered while the cache was full
	restored   atomic.Pointer[restoredRecord] // restored by readers since the last evict
	unread     fifo[*record]                  // values that were never read, oldest first
	unreadCost int64                          // cost of all records in unread, even those without a value
	read       fifo[*record]                  // values that were read, oldest first
	empty      int                            // approximate number of queued records whose value was dropped
}

// restoredRecord is an element of the lock-free list of records whose values readers have restored.
type restoredRecord struct {
	record *record
	next   *restoredRecord
}

func newCache(budget int64) *cache { return &cache{budget: budget} }

// cost returns the memory that caching the value of r takes. For a packed key, that includes the
// entry that the reader installs, which IndexBytes does not count.
func cost(r *record) int64 {
	if r.kind == copied {
		return int64(r.kvSize) + recordOverhead + installedEntryBytes
	}
	return int64(r.kvSize) + recordOverhead
}

// add adds a record whose row has just reached the disk.
func (c *cache) add(r *record) {
	switch {
	case r.kv() == nil:
	case r.kvSize > largeValueBytes && !r.accessed.Load():
		r.dropKV()
	default:
		c.used.Add(cost(r))
		c.unreadCost += cost(r)
		c.unread.push(r)
	}
}

// restore offers the cache a value that a reader found on disk. It returns a copy of the value, or
// nil if the cache does not admit it. The copy has its own allocation. A slice of a shared buffer
// would keep the whole buffer alive, which is more memory than the cache counts.
func (c *cache) restore(r *record, value []byte) []byte {
	if len(value) == 0 || !c.admits(r) {
		return nil
	}
	kv := slices.Clip(bytes.Clone(value))
	if !r.restoreKV(kv) {
		return kv
	}
	c.used.Add(cost(r))
	if r.kind == copied {
		r.install()
	}
	o := &restoredRecord{record: r}
	for {
		o.next = c.restored.Load()
		if c.restored.CompareAndSwap(o.next, o) {
			return kv
		}
	}
}

// admits reports whether the loaded value of r may be cached. The cache may exceed its budget by one
// eighth until the next evict.
func (c *cache) admits(r *record) bool {
	used := c.used.Load() + cost(r)
	return used <= c.budget || used <= c.budget+c.budget/8 && c.offered.Add(1)%admitOneIn == 0
}

// remove drops the value of a record that a compaction or a newer value has made obsolete. counted
// indicates whether the record had been added to the cache.
func (c *cache) remove(r *record, counted bool) {
	if r.dropKV() > 0 && counted {
		c.used.Add(-cost(r))
		c.empty++
	}
}

// dropEmpty removes records without a value from the queues. A cache that never fills up would
// otherwise retain them forever.
func (c *cache) dropEmpty() {
	if c.empty < chunkItems || c.empty*2 < c.unread.len()+c.read.len() {
		return
	}
	c.unread, c.unreadCost = withValue(&c.unread)
	c.read, _ = withValue(&c.read)
	c.empty = 0
}

// withValue returns the records in q that still have a value, and their total cost.
func withValue(q *fifo[*record]) (kept fifo[*record], sum int64) {
	for i := range q.len() {
		if r := q.at(i); r.kvData.Load() != nil {
			kept.push(r)
			sum += cost(r)
		}
	}
	return kept, sum
}

// evict shrinks the cache to its budget. Values that were read since the cache last checked them
// get a second chance. evict returns the number of values that readers have restored.
func (c *cache) evict() (restored int) {
	for o := c.restored.Swap(nil); o != nil; o = o.next {
		c.keep(o.record)
		restored++
	}
	c.dropEmpty()
	for c.unreadCost > c.budget/unreadShare {
		r, _ := c.unread.front()
		c.unread.pop()
		c.unreadCost -= cost(r)
		c.keepIfAccessed(r)
	}
	for c.used.Load() > c.budget {
		r, ok := c.read.front()
		if !ok {
			break
		}
		c.read.pop()
		c.keepIfAccessed(r)
	}
	return restored
}

// keepIfAccessed requeues r if it was read since the cache last checked it, and otherwise drops its
// value.
func (c *cache) keepIfAccessed(r *record) {
	if r.accessed.Load() {
		c.keep(r)
		return
	}
	r.kept = false
	if r.dropKV() > 0 {
		c.used.Add(-cost(r))
	}
}

// keep appends r to the queue of values that were read.
func (c *cache) keep(r *record) {
	r.accessed.Store(false)
	r.kept = true
	c.read.push(r)
}
