package mvcc

// Memory used by the parts of the index, in bytes, including the typical slack in its tables.
// TestIndexBytesMatchTheHeap compares the resulting estimate with the actual heap.
const (
	slotBytes        = 13  // every key: its slot and its portion of the tree's nodes
	minPackedBytes   = 8   // minimum size of a key in a packed block
	entryBytes       = 136 // an unpacked key, excluding its name: keyEntry, record and hash index slot
	historyBytes     = 56  // extra for a key that has been overwritten or deleted
	rowBytes         = 20  // a dead row: its rowRef and its element in deadRows
	tombstoneSavings = 48  // bytes to subtract for a deleted key, whose tombstone has no rowRef and often shares a record

	// deletionBytes is the peak memory needed to delete a packed key, excluding its name. The
	// memory first holds the key's row in the store's transaction, and then the key's keyEntry,
	// which remains until a compaction.
	deletionBytes = 200
)

// indexSize holds the inputs to IndexBytes that no other data structure tracks.
type indexSize struct {
	names     int64 // total length of all keys, packed or not
	unsettled int   // keys of bulk deletions that Settle has not reached
	// discount is subtracted from IndexBytes. A compaction at revision R cannot remove the keys
	// that were deleted at R; that takes a compaction at a later revision. While the quota blocks
	// writes, there may never be a later revision. These keys are therefore counted at half their
	// size, so that deleting and compacting is always enough to free capacity.
	discount     int64
	nextDiscount int64 // accumulated by the compaction in progress
}

// indexUsage is the memory usage of the index at the time a view was created.
type indexUsage struct {
	bytes     int64 // see IndexBytes
	names     int64 // total length of all keys
	packed    int   // keys without an entry in the hash index
	unsettled int   // keys of unsettled bulk deletions
}

// discountOf returns how many bytes of a key are excluded from IndexBytes after a compaction at
// rev.
func discountOf(e *keyEntry, rev int64) int64 {
	if r := e.newest.Load(); !r.tombstone || r.main != rev {
		return 0
	}
	return (slotBytes+entryBytes+int64(len(e.key)))/2 + historyBytes + rowBytes - tombstoneSavings
}

func (k *Keyspace) indexUsage() indexUsage {
	root := k.index.root
	hashed := k.hashIndex
	keys := int64(root.keys)*slotBytes + k.index.blockBytes + int64(hashed.entries)*entryBytes + hashed.names
	deleted := max(int(root.keys-root.live)-k.size.unsettled, 0)
	history := int64(k.compactQueue.len())*historyBytes + k.deadRows.count()*rowBytes - int64(deleted)*tombstoneSavings
	return indexUsage{
		bytes: max(keys+history-k.size.discount, 0), names: k.size.names,
		packed: int(root.keys) - hashed.entries, unsettled: k.size.unsettled,
	}
}

// IndexBytes estimates the memory used by the keys and their history, excluding values. A packed
// key counts at its packed size even while a reader has unpacked it to cache its value, because the
// cache budget bounds such entries. The result differs between members, because each member packs
// keys at its own pace.
func (v *View) IndexBytes() int64 { return v.usage.bytes }

// IndexBytesAfterDeleting estimates the peak size of the index if the given number of keys is
// deleted, including deletions that are still being settled. Deleted keys are unpacked, so a
// deletion increases memory usage until the next compaction. The result is 0 if no packed key can
// be affected.
func (v *View) IndexBytesAfterDeleting(keys int64) int64 {
	u := v.usage
	if keys <= 0 || u.packed <= 0 {
		return 0
	}
	unpacked := min(keys+int64(u.unsettled), int64(u.packed))
	return u.bytes + unpacked*(deletionBytes+u.names/int64(v.index.keys))
}

// MinIndexBytes returns a lower bound on IndexBytes for the given number of keys.
func MinIndexBytes(keys int64) int64 { return keys * (slotBytes + minPackedBytes) }

// setBlockBytes records the size of the block that a leaf's keys were packed into.
func (x *index) setBlockBytes(leaf *node, bytes int) {
	x.blockBytes += int64(bytes) - int64(leaf.blockBytes)
	leaf.blockBytes = int32(bytes)
}

// forgetUnusedBlock stops counting the block of a leaf once no slot refers to it.
func (x *index) forgetUnusedBlock(leaf *node) {
	if leaf.blockBytes > 0 && leaf.packedSlots() == 0 {
		x.setBlockBytes(leaf, 0)
	}
}

// packedSlots returns how many slots of a leaf refer to a block.
func (n *node) packedSlots() (count int) {
	for i := range n.slots {
		if n.slots[i].load().entry() == nil {
			count++
		}
	}
	return count
}

// splitBlockBytes apportions blockBytes between the two halves of a leaf that was just split.
func (n *node) splitBlockBytes(right *node) {
	if moved := int64(right.packedSlots()); moved > 0 {
		right.blockBytes = int32(int64(n.blockBytes) * moved / (moved + int64(n.packedSlots())))
		n.blockBytes -= right.blockBytes
	}
}
