package mvcc

import (
	"cmp"
	"fmt"
	"slices"
	"sort"
	"sync/atomic"

	"kvd/internal/base/threshold"
	"kvd/internal/storage/store"
)

const (
	// defaultRecentRevisions and defaultRecentBytes limit how many revisions stay in memory after they
	// reach the disk. Keeping them lets a slightly lagging watcher catch up without disk reads.
	defaultRecentRevisions = threshold.RecentRevisions
	defaultRecentBytes     = 8 << 20

	defaultCacheBytes = 64 << 20
	defaultBulkKeys   = threshold.BulkKeys
	defaultPackAbove  = threshold.PackAbove
)

// Options configures a Keyspace. A zero field selects the default.
type Options struct {
	CacheBytes      int64 // value cache budget in serialized bytes; default 64 MiB; negative disables it
	RecentRevisions int   // on-disk revisions kept in memory for watchers; default 512
	RecentBytes     int   // memory that those revisions may keep alive; default 8 MiB
	// BulkKeys is the threshold for bulk deletions. A multi-key deletion is done in bulk if it
	// brings its transaction to more than BulkKeys changes. The owner of the keyspace must then
	// expand events with Event.Within and call Settle. The default is 64. A negative value disables
	// bulk deletions.
	BulkKeys int
	// PackAbove is the number of keys above which the index saves memory by packing keys into
	// compact blocks. Only keys with no history, no lease and no value in memory are packed. The
	// default is 262,144.
	PackAbove int
	// Workers parallelizes very large deletions. By default they run in the writer's goroutine.
	Workers Workers
}

func (o Options) packAbove() int { return cmp.Or(o.PackAbove, defaultPackAbove) }

// OpenReader opens a reader on the rows that are currently on disk.
type OpenReader func() (store.Reader, error)

// Keyspace holds every key with all its revisions since the last compaction.
//
// Ownership: one goroutine, the writer, calls all methods of a Keyspace and of its WriteTxn. Other
// goroutines read through a View or a Pin, without locks. They share the key entries, the hash
// index, the value cache and removedBelow with the writer, and synchronize on those through atomic
// operations. A Keyspace never writes to disk. It adds rows to a store.Batch, and its owner commits
// that batch and then calls MarkStored.
//
// A revision goes through four states:
//
//  1. Applied. WriteTxn.End has advanced k.current and appended the revision to k.recent. Its
//     values exist only in memory and cannot be evicted.
//  2. Stored. MarkStored has advanced k.stored, so the rows are on disk. The values now belong to
//     the cache, which may evict them; readers then load them from the store.
//  3. Retired. The revision has been dropped from k.recent, so watchers read its events from the
//     store. The records that it overwrote have shrunk to rowRefs in their keys' histories.
//  4. Compacted. Compact has advanced k.compacted past the revision, so new views reject reads of
//     it. Sweep later removes what is obsolete and then advances k.swept.
//
// Compaction is independent of the second and third step: a revision can be compacted before it is
// stored.
//
// Invariants:
//
//   - stored <= current, and swept <= compacted <= current.
//   - k.recent contains every revision after k.stored.
//   - A value that is not in memory is on disk, unless a compaction has removed it.
//   - If hashIndex has an entry for a key, the writer's tree has the same entry.
//   - removedBelow is raised before anything is removed. A reader checks it after reading, and so
//     detects any removal that could have affected its result. The writer therefore never waits for
//     a View. It defers removals only for a Pin or a pending hash.
//   - At most one WriteTxn is open.
type Keyspace struct {
	index     index      // serves ranges
	hashIndex *hashIndex // serves single keys
	packing   packing

	current   int64 // newest main revision
	stored    int64 // newest main revision whose rows are on disk
	compacted int64 // revision of the last compaction, or -1
	swept     int64 // last compaction whose removals are complete, or -1
	size      indexSize

	// recent holds, in ascending order, the events of all revisions that are not yet on disk and of
	// the newest ones that are.
	recent       []*RevisionEvents
	sharedRecent *sharedEvents
	retention    retention

	bulk      bulkOptions
	unsettled fifo[*bulkDeletion] // oldest first
	bulkRows  []bulkRows          // ascending; shared with views

	deadRows     deadRows // rows that a compaction will remove from the store
	compactQueue compactQueue
	pendingHash  *CompactionHasher // hasher of the compaction in progress; nil if none or finished
	hashes       []CompactionHash  // hashes of the last compactions, ascending; copied on write
	pins         pins
	removed      int64 // records removed by compactions since the keyspace was loaded

	cache        *cache
	removedBelow *atomic.Int64 // shared with all views, see View.tooOldFor
	openReader   OpenReader
	batch        *store.Batch // receives the rows of changes
	rowKeys      []byte       // arena for row keys
	txn          WriteTxn
}

// retention limits the on-disk revisions in Keyspace.recent.
type retention struct {
	maxRevisions int
	maxBytes     int
	bytes        int // memory that those revisions keep alive
	// droppedBytes is the memory of the revisions that were dropped since recent was last copied. Its
	// array, which views share, may still keep them alive.
	droppedBytes int
}

func newRetention(o Options) retention {
	return retention{
		maxRevisions: cmp.Or(o.RecentRevisions, defaultRecentRevisions),
		maxBytes:     cmp.Or(o.RecentBytes, defaultRecentBytes),
	}
}

func newKeyspace(o Options, rows OpenReader) *Keyspace {
	return &Keyspace{
		sharedRecent: &sharedEvents{},
		retention:    newRetention(o),
		index:        newIndex(nil),
		bulk:         bulkOptions{cmp.Or(o.BulkKeys, defaultBulkKeys), o.Workers},
		packing:      packing{above: o.packAbove()},
		current:      1,
		compacted:    -1,
		swept:        -1,
		cache:        newCache(max(cmp.Or(o.CacheBytes, defaultCacheBytes), 0)),
		removedBelow: &atomic.Int64{},
		openReader:   rows,
		batch:        &store.Batch{},
	}
}

// Revision returns the newest main revision.
func (k *Keyspace) Revision() int64 { return k.current }

// Compacted returns the revision of the last compaction, or -1 if there has been none.
func (k *Keyspace) Compacted() int64 { return k.compacted }

// Swept returns the revision of the last compaction whose rows have all been removed.
func (k *Keyspace) Swept() int64 { return k.swept }

// Removed returns the number of records that compactions have removed since the keyspace was
// loaded.
func (k *Keyspace) Removed() int64 { return k.removed }

// SetBatch makes b the batch that receives the rows of later changes.
func (k *Keyspace) SetBatch(b *store.Batch) { k.batch = b }

// rowKeysBytes is the size of each allocation for row keys.
const rowKeysBytes = 1 << 10

// newRowKey returns the key of a new row.
func (k *Keyspace) newRowKey(r rowRef) []byte {
	if cap(k.rowKeys)-len(k.rowKeys) < tombstoneBytes {
		k.rowKeys = make([]byte, 0, rowKeysBytes)
	}
	at := len(k.rowKeys)
	k.rowKeys = r.appendRowKey(k.rowKeys)
	return slices.Clip(k.rowKeys[at:])
}

// MarkStored records that the rows of all revisions up to rev are on disk, which allows their
// values to be evicted.
func (k *Keyspace) MarkStored(rev int64) {
	if rev < k.stored || rev > k.current {
		panic(fmt.Sprintf("mvcc: stored revision %d is outside [%d, %d]", rev, k.stored, k.current))
	}
	for _, g := range k.recent[k.recentIndex(k.stored+1):k.recentIndex(rev+1)] {
		for _, r := range g.records {
			k.cache.add(r)
		}
		k.retention.bytes += g.bytes
	}
	k.stored = rev
	k.trimRecent()
	k.Tidy()
}

// trimRecent retires the oldest on-disk revisions until the rest are within their limits.
func (k *Keyspace) trimRecent() {
	r := &k.retention
	for onDisk := k.recentIndex(k.stored + 1); onDisk > r.maxRevisions || r.bytes > r.maxBytes; onDisk-- {
		oldest := k.recent[0]
		k.recent = k.recent[1:]
		r.bytes -= oldest.bytes
		r.droppedBytes += oldest.bytes
		k.retire(oldest)
	}
	if r.droppedBytes > r.maxBytes/8 {
		k.recent = slices.Clone(k.recent)
		r.droppedBytes = 0
	}
}

// retire moves the records that g overwrote into the history. Those records stay in memory as long
// as g is in k.recent, because watchers may request the previous values.
func (k *Keyspace) retire(g *RevisionEvents) {
	for i, r := range g.records {
		k.moveToHistory(g.Events[i].entry, r)
	}
	clear(g.records) // the array may be part of g's allocation, which stays alive
	g.records = nil
}

// moveToHistory replaces the records of e that precede r with references to their rows, which must
// be on disk.
func (k *Keyspace) moveToHistory(e *keyEntry, r *record) {
	if old := r.previous.Load(); old != nil {
		k.moveToHistory(e, old)
		e.appendHistory(old.ref())
		r.previous.Store(nil)
		k.cache.remove(old, true)
	}
}

// Tidy shrinks the value cache to its budget and performs one step of key packing. It reports whether
// readers have added anything since the last call, or packing is unfinished.
func (k *Keyspace) Tidy() (isBusy bool) {
	restored := k.cache.evict()
	k.packing.candidates += restored
	hasSuggestions := k.hashIndex.suggestedCount.Load() > 0
	k.indexSuggested()
	k.packStep()
	return restored > 0 || hasSuggestions || k.packing.running
}

// recentIndex returns the position in recent of the first revision at or after rev.
func (k *Keyspace) recentIndex(rev int64) int { return searchRevision(k.recent, rev) }

func searchRevision(groups []*RevisionEvents, rev int64) int {
	return sort.Search(len(groups), func(i int) bool { return groups[i].Revision >= rev })
}

// Prefetch loads the index entries of keys that are about to be modified into the CPU cache.
func (k *Keyspace) Prefetch(keys [][]byte) { k.hashIndex.prefetch(keys) }

// View returns an immutable snapshot of the keyspace, which is safe for concurrent use.
func (k *Keyspace) View() *View {
	k.sharedRecent.groups.Store(new(k.recent))
	return &View{
		index:        k.index.snapshot(),
		hashIndex:    k.hashIndex,
		revision:     k.current,
		compacted:    k.compacted,
		recent:       k.sharedRecent,
		hashes:       k.hashes,
		bulkRows:     k.bulkRows,
		usage:        k.indexUsage(),
		unsettled:    k.Unsettled(),
		cache:        k.cache,
		removedBelow: k.removedBelow,
		openReader:   k.openReader,
	}
}
