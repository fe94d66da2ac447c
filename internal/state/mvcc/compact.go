package mvcc

import (
	"fmt"
	"math"
	"slices"

	"kvd/internal/storage/store"
)

// Keys in the "meta" bucket that hold the revisions of the last scheduled and the last finished
// compaction, as in etcd.
const (
	scheduledCompact = "scheduledCompactRev"
	finishedCompact  = "finishedCompactRev"
)

// maxHashes is the number of compaction hashes to keep, as in etcd.
const maxHashes = 10

// CompactionHash is the hash of the history that precedes a compaction. It is computed before any
// row is removed and then kept, so that members can compare it long afterward.
type CompactionHash struct {
	Revision int64 // revision of the compaction
	Previous int64 // revision of the previous compaction, or -1
	Hash     uint32
}

// Compact makes the revisions before rev unreadable. It writes a row that lets the compaction
// resume after a restart. The data itself is removed by Sweep.
func (k *Keyspace) Compact(rev int64) error {
	if rev <= k.compacted {
		return ErrCompacted
	}
	if rev > k.current {
		return ErrFuture
	}
	k.pendingHash = nil
	if k.swept == k.compacted && rev > 0 { // otherwise rows that the hash needs may be gone
		k.pendingHash = k.newHasher(rev)
	}
	k.compacted = rev
	k.batch.Put(store.Meta, []byte(scheduledCompact), Revision{Main: rev}.AppendRowKey(nil))
	return nil
}

// Sweep performs one step of the last compaction: it removes up to limit records from memory and up
// to maxRows rows from the store. It returns false when the compaction is complete.
//
// Sweep removes nothing while the compaction's hash is pending (see PendingHash), while an older
// Pin is held, or while a bulk deletion up to the compaction's revision is unsettled.
func (k *Keyspace) Sweep(limit, maxRows int) (more bool) {
	if k.swept >= k.compacted {
		return false
	}
	if k.pendingHash != nil || k.pins.heldBefore(k.compacted) || k.unsettledUpTo(k.compacted) {
		return true
	}
	k.removedBelow.Store(k.compacted) // must precede any removal; see View.tooOldFor
	if k.compactQueue.compaction != k.compacted {
		k.compactQueue.compaction = k.compacted
		k.compactQueue.left = k.compactQueue.len()
		k.size.nextDiscount = 0
	}
	for left := limit; left > 0 && k.compactQueue.left > 0; left-- {
		left -= k.compactNextKey(left)
	}
	moreRows := k.deadRows.remove(k.compacted, limit, maxRows, func(row rowRef) {
		k.removed++
		k.batch.Delete(store.Key, row.appendRowKey(make([]byte, 0, tombstoneBytes)))
	})
	if k.compactQueue.left > 0 || moreRows {
		return true
	}
	k.swept = k.compacted
	k.size.discount = k.size.nextDiscount
	k.bulkRows = slices.DeleteFunc(slices.Clone(k.bulkRows), func(b bulkRows) bool { return b.main < k.compacted })
	k.batch.Put(store.Meta, []byte(finishedCompact), Revision{Main: k.compacted}.AppendRowKey(nil))
	return false
}

// compactQueue holds the keys that have in-memory state which a compaction could remove.
type compactQueue struct {
	fifo[*keyEntry]
	compaction int64 // revision of the compaction in progress, or of the last one
	left       int   // keys at the front that this compaction has yet to visit
}

// queueForCompaction adds e to compactQueue unless it is already queued. It is called just before
// the key's newest record is overwritten.
func (k *Keyspace) queueForCompaction(e *keyEntry, newest *record) {
	if !e.compactable(newest) {
		k.compactQueue.push(e)
	}
}

// compactNextKey compacts the in-memory state of the first key in compactQueue. It requeues the key
// if a later compaction could remove more. A key with a long history stays at the front of the
// queue, and each call removes limit references from that history.
func (k *Keyspace) compactNextKey(limit int) (dropped int) {
	e, _ := k.compactQueue.front()
	k.unshare(e)
	dropped, more := e.compactHistory(k.compacted, limit)
	if more {
		return dropped
	}
	e.compactRecords(k.compacted, func(r *record) {
		k.cache.remove(r, r.main <= k.stored)
		dropped++
	})
	k.compactQueue.pop()
	k.compactQueue.left--
	switch head := e.newest.Load(); {
	case head.tombstone && head.main < k.compacted:
		k.cache.remove(head, head.main <= k.stored)
		k.index.remove(e)
		k.size.names -= int64(len(e.key))
		k.hashIndex.remove(e)
	case e.compactable(head):
		k.compactQueue.push(e)
		k.size.nextDiscount += discountOf(e, k.compacted)
	default:
		k.packing.candidates++
	}
	return dropped
}

// compactRecords unlinks the records that a compaction at rev removes, and passes each to the
// callback. Consecutive records are unlinked with a single store. If a tombstone were unlinked
// first, a concurrent reader could see the deleted value behind it.
func (e *keyEntry) compactRecords(rev int64, removed func(*record)) {
	newer := e.newest.Load()
	replaced := newer.main // revision at which r was overwritten
	for r := newer.previous.Load(); r != nil; r = newer.previous.Load() {
		kept := r
		for kept != nil && removedByCompaction(kept.ref(), replaced, rev) {
			replaced = kept.main
			kept = kept.previous.Load()
		}
		if kept == r {
			newer, replaced = r, r.main
			continue
		}
		newer.previous.Store(kept)
		for r != kept {
			older := r.previous.Load()
			r.previous.Store(nil) // otherwise moveToHistory would add it to the history
			removed(r)
			r = older
		}
	}
}

// removedByCompaction reports whether a compaction at rev removes the row m. The parameter replaced
// is the revision at which m was overwritten. A tombstone of revision rev itself stays, as in etcd.
func removedByCompaction(m rowRef, replaced, rev int64) bool {
	if m.tombstone() {
		return m.main() < rev
	}
	return replaced <= rev
}

// compactHistory removes the references to rows that a compaction at rev removes. If there are many
// more than limit, it removes only the oldest limit references and returns more == true.
func (e *keyEntry) compactHistory(rev int64, limit int) (dropped int, more bool) {
	refs := e.history.Load().all()
	old := countUpTo(refs, rev)
	if old == 0 {
		return 0, false
	}
	if older := countUpTo(refs, rev-1); older > limit+1 { // so the first limit refs were all overwritten before rev
		e.setHistory(refs[limit:])
		return limit, true
	}
	oldest := e.newest.Load()
	for r := oldest.previous.Load(); r != nil; r = r.previous.Load() {
		oldest = r
	}
	var kept []rowRef // the refs at rev itself, or the newest one before it
	for i, m := range refs[:old] {
		replaced := oldest.main
		if i+1 < len(refs) {
			replaced = refs[i+1].main()
		}
		if !removedByCompaction(m, replaced, rev) {
			kept = append(kept, m)
		}
	}
	if dropped = old - len(kept); dropped > 0 {
		e.setHistory(slices.Concat(kept, refs[old:]))
	}
	return dropped, false
}

// InvalidateViews makes all views of the keyspace return ErrViewTooOld. It is called just before
// the store is replaced with the rows of another keyspace, and this keyspace must not be used
// afterward. Pins remain valid, provided that all rows have been committed to the store.
func (k *Keyspace) InvalidateViews() {
	for _, p := range k.pins.held() {
		p.keepStore(k.openReader)
	}
	k.removedBelow.Store(math.MaxInt64)
}

// BumpRevision raises the newest revision in r by the given amount and marks all earlier revisions
// as compacted. Like etcd's restore, it does so by adding a row with an empty value to the batch.
// Clients that have seen later revisions than r contains are thereby forced to reread everything.
// BumpRevision returns the new revision.
func BumpRevision(r store.Reader, by uint64, rows *store.Batch) (rev int64, err error) {
	last := LastRevision(r)
	if by > uint64(math.MaxInt64-1-last) {
		return 0, fmt.Errorf("cannot raise revision %d by %d: the result would exceed the maximum revision", last, by)
	}
	RaiseRevision(last+int64(by), rows)
	return last + int64(by), nil
}

// RaiseRevision is like BumpRevision, but is given the new revision, which must be the highest.
func RaiseRevision(to int64, rows *store.Batch) {
	at := Revision{Main: to}.AppendRowKey(nil)
	rows.Put(store.Key, at, []byte{})
	rows.Put(store.Meta, []byte(scheduledCompact), at)
}

// IsFromSuccessor reports whether a revision is so far ahead of the current one that it must come from a cluster whose
// revision a recovery or a restore has raised.
func IsFromSuccessor(revision, current int64) bool {
	const (
		clockStart = 1_000_000_000_000   // Only a recovery or a restore raises a revision that far.
		never      = 100_000_000_000_000 // No cluster gets there. A watch that starts there wants no events.
	)
	minJump := int64(500_000_000) // half of what a manual restore adds
	if current >= clockStart {
		minJump = 500_000 // two recoveries that were five seconds apart
	}
	return revision-current >= minJump && revision < never
}
