package mvcc

import "sync/atomic"

// recordOverhead is what a cached value costs in addition to its bytes.
const recordOverhead = 24

// unreadShare limits values that were not read yet to this part of the budget (1/4): a
// store that is only written to needs no more memory.
const unreadShare = 4

// admitOneIn of the values that readers load are kept if the cache is full. A value in use soon gets in. A value that
// is read once would only cost an entry, the eviction of another value, and packing its key again.
const admitOneIn = 8

// cache limits the memory for values whose rows are on disk, with a second-chance queue.
// It belongs to the writer, except for restore, which any reader may call.
type cache struct {
	budget     int64
	used       atomic.Int64
	offered    atomic.Uint32                  // values, while there was no room
	restored   atomic.Pointer[restoredRecord] // by readers, since the last evict
	unread     fifo[*record]                  // values that were never read; oldest in front
	unreadCost int64                          // of all records in unread, with a value or not
	read       fifo[*record]                  // values that were read; oldest in front
	empty      int                            // about how many records in both queues have lost their value
}

// restoredRecord is a list element for a record whose value a reader has put back.
type restoredRecord struct {
	record *record
	next   *restoredRecord
}

func newCache(budget int64) *cache { return &cache{budget: budget} }

func cost(size int) int64 { return int64(size) + recordOverhead }

// add adds a record whose row has just reached the disk.
func (c *cache) add(r *record) {
	if kv := r.kv(); kv != nil {
		c.used.Add(cost(len(kv)))
		c.unreadCost += cost(len(kv))
		c.unread.push(r)
	}
}

// restore keeps a value that a reader had to load from disk, if it is admitted.
func (c *cache) restore(r *record, kv []byte) {
	if len(kv) == 0 || !c.admits(len(kv)) || !r.restoreKV(kv) {
		return
	}
	c.used.Add(cost(len(kv)))
	if r.kind == copied {
		r.install()
	}
	o := &restoredRecord{record: r}
	for {
		o.next = c.restored.Load()
		if c.restored.CompareAndSwap(o.next, o) {
			return
		}
	}
}

// admits reports whether a loaded value may stay. The budget may be exceeded by an eighth until the next evict.
func (c *cache) admits(size int) bool {
	used := c.used.Load() + cost(size)
	return used <= c.budget || used <= c.budget+c.budget/8 && c.offered.Add(1)%admitOneIn == 0
}

// remove drops the value of a record that a compaction or a newer value makes obsolete.
// Counted says whether the record was added to the cache.
func (c *cache) remove(r *record, counted bool) {
	if size := r.dropKV(); size > 0 && counted {
		c.used.Add(-cost(int(size)))
		c.empty++
	}
}

// dropEmpty removes records without a value from the queues. Otherwise a cache that is
// never full would keep them for ever.
func (c *cache) dropEmpty() {
	if c.empty < chunkItems || c.empty*2 < c.unread.len()+c.read.len() {
		return
	}
	c.unread, c.unreadCost = withValue(&c.unread)
	c.read, _ = withValue(&c.read)
	c.empty = 0
}

// withValue returns the records of a queue that have a value, and their cost.
func withValue(q *fifo[*record]) (kept fifo[*record], sum int64) {
	for i := range q.len() {
		if r := q.at(i); r.kvData.Load() != nil {
			kept.push(r)
			sum += cost(int(r.kvSize))
		}
	}
	return kept, sum
}

// evict brings the cache back below its budget. Values that were read since the last call
// get a second chance. It returns how many values readers have restored.
func (c *cache) evict() (restored int) {
	for o := c.restored.Swap(nil); o != nil; o = o.next {
		c.keep(o.record)
		restored++
	}
	c.dropEmpty()
	for c.unreadCost > c.budget/unreadShare {
		r, _ := c.unread.front()
		c.unread.pop()
		c.unreadCost -= cost(int(r.kvSize))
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

// keepIfAccessed moves a record that was read since the last evict to the end of the
// queue, and drops the value of any other.
func (c *cache) keepIfAccessed(r *record) {
	if r.accessed.Load() {
		c.keep(r)
		return
	}
	r.kept = false
	if size := r.dropKV(); size > 0 {
		c.used.Add(-cost(int(size)))
	}
}

// keep moves a record to the end of the queue of values that were read.
func (c *cache) keep(r *record) {
	r.accessed.Store(false)
	r.kept = true
	c.read.push(r)
}
