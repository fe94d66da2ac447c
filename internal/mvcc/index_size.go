package mvcc

// What the index takes in memory, in bytes, with the usual slack of its tables.
const (
	entryBytes   = 160 // a key without its name: keyEntry, record, and its places in both indexes
	historyBytes = 88  // more for a key that has been overwritten or deleted
	rowBytes     = 24  // a row that a compaction will remove: its rowRef, and its place in deadRows
)

// indexSize has the parts of IndexBytes that no container counts.
type indexSize struct {
	names int64 // bytes of all keys
	// A compaction leaves the keys that were deleted at its own revision. While writes are refused no
	// later revision may come, so these count half: deleting and compacting must be enough to make room.
	discount     int64
	nextDiscount int64 // of the compaction under way
}

// discountOf returns what is not counted of a key after a compaction at rev.
func discountOf(e *keyEntry, rev int64) int64 {
	if r := e.newest.Load(); !r.tombstone || r.main != rev {
		return 0
	}
	return (entryBytes+int64(len(e.key)))/2 + historyBytes + rowBytes
}

func (k *Keyspace) indexBytes() int64 {
	all := int64(k.index.root.keys)*entryBytes + k.size.names + int64(k.compactQueue.len())*historyBytes + k.deadRows.count()*rowBytes
	return max(all-k.size.discount, 0)
}

// IndexBytes estimates the memory of the keys and their history, without values. It falls only
// when a compaction removes something.
func (v *View) IndexBytes() int64 { return v.indexBytes }

// MinIndexBytes returns the least that IndexBytes is for a number of keys.
func MinIndexBytes(keys int64) int64 { return keys * entryBytes }
