package mvcc

import (
	"bytes"
	"fmt"
	"hash/crc32"
	"slices"

	"kvd/internal/storage/store"
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// HashKV returns etcd's hash of the history up to revision rev, or up to the newest revision if rev
// is 0. The hash is a CRC-32C over the row keys and values that a compaction at rev would keep, and
// it is the same on all members.
//
// If rev is the revision of a recent compaction, HashKV returns the hash that was computed for that
// compaction. If rev is negative, it returns the hash of an empty history. HashKV sees only
// revisions that are on disk, so the caller must flush first.
func (v *View) HashKV(rev int64) (hash uint32, compacted, at int64, err error) {
	defer store.Catch(&err)
	for _, h := range v.hashes {
		if h.Revision == rev {
			return h.Hash, h.Previous, rev, nil
		}
	}
	switch {
	case rev == 0:
		rev = v.revision
	case rev > v.revision:
		return 0, 0, 0, ErrFuture
	case rev < 0:
		return crc32.Checksum([]byte(store.Key), castagnoli), v.compacted, rev, nil
	case rev < v.compacted:
		return 0, 0, 0, ErrCompacted
	}
	hash, err = v.hash(rev, false)
	if err != nil {
		return 0, 0, 0, err
	}
	return hash, v.compacted, rev, nil
}

// NextCompactionHash returns the hash that a compaction at the newest revision would
// store. It equals HashKV(0) unless no key exists.
func (v *View) NextCompactionHash() (hash uint32, err error) {
	defer store.Catch(&err)
	return v.hash(v.revision, true)
}

func (v *View) hash(rev int64, tombstones bool) (uint32, error) {
	reader, err := v.openReader()
	if err != nil {
		return 0, fmt.Errorf("hash: %w", err)
	}
	defer reader.Close()
	// The hash covers all rows after the view's own compaction. A later compaction, even one before
	// rev, may have removed some of them before the reader was opened.
	removing := func() bool { return v.tooOldFor(max(v.compacted, 0)) }
	if removing() {
		return 0, ErrViewTooOld
	}
	h := historyHash{
		index: v.index, hashIndex: v.hashIndex, rev: rev, compacted: v.compacted,
		crc: crc32.Checksum([]byte(store.Key), castagnoli),
	}
	h.anyLive = h.hasLiveKey(tombstones)
	h.missingKept = !v.unsettled && h.onlyPackedKeysMiss(reader)
	if err := h.addRows(reader, nil, func([]byte, []byte) bool { return true }); err != nil {
		return 0, fmt.Errorf("hash: %w", err)
	}
	// h.includes looked up keys in the index at rev, and in some cases relied on the state as of
	// the view's compaction. A concurrent compaction may have invalidated either.
	if v.tooOldFor(rev) || (!h.anyLive || h.missingKept) && removing() {
		return 0, ErrViewTooOld
	}
	return h.crc, nil
}

// CompactionHashes returns the hashes of the last compactions, newest first.
func (v *View) CompactionHashes() []CompactionHash {
	all := slices.Clone(v.hashes)
	slices.Reverse(all)
	return all
}

// historyHash computes a hash of the history up to revision rev.
type historyHash struct {
	index          *node
	hashIndex      *hashIndex
	rev, compacted int64
	anyLive        bool // the result of hasLiveKey
	// missingKept enables a shortcut for rows at or before the last compaction. If it is set, a key
	// that is missing from the hash index is known to be live and to have only one row, so that row
	// is hashed. This avoids a tree lookup for each packed key.
	missingKept bool
	crc         uint32
}

// onlyPackedKeysMiss reports whether missingKept may be set when the rows are read from r. The
// result is valid only if all bulk deletions are settled and no later compaction is removing rows.
func (h *historyHash) onlyPackedKeysMiss(r store.Reader) bool {
	finished, _, err := ParseRowKey(r.Value(store.Meta, []byte(finishedCompact)))
	return err == nil && finished.Main == h.compacted && h.hashIndex.partial.Load()
}

// hasLiveKey reports whether a compaction at h.rev would keep any key. If it would keep none, etcd
// hashes every remaining row. If tombstones is set, tombstones at h.rev count as kept, as they do
// in etcd's hash of a compaction.
func (h *historyHash) hasLiveKey(tombstones bool) (found bool) {
	walk(h.index, h.hashIndex, AllKeys(), func(e *keyEntry) bool {
		m := keptRef(e, h.rev)
		found = !m.isZero() && (!m.tombstone() || tombstones)
		return !found
	})
	return found
}

// keptRef returns the row of e that a compaction at rev keeps under etcd's rules. That is the
// newest row at or before rev, except that a tombstone is kept only if its revision is exactly rev.
// If the transaction at rev deleted the key and then put it again, keptRef returns the tombstone.
func keptRef(e *keyEntry, rev int64) rowRef {
	m, _ := e.find(rev)
	if m.isZero() || m.main() < rev {
		if m.tombstone() {
			return rowRef{}
		}
		return m
	}
	if tombstone := e.tombstoneAt(rev); !tombstone.isZero() {
		return tombstone
	}
	return m
}

// hashedRow is a candidate row for a hash.
type hashedRow struct {
	key, value []byte
	at         Revision
}

// addRows scans the store, starting at the given row key, and adds the rows that belong in the
// hash. It stops when the take callback returns false. It looks up the keys of several rows at
// once, so that their cache misses overlap.
func (h *historyHash) addRows(r store.Reader, from []byte, take func(key, value []byte) bool) (err error) {
	rows := make([]hashedRow, 0, prefetchKeys)
	names := make([][]byte, 0, prefetchKeys)
	add := func() {
		h.hashIndex.prefetch(names)
		for i, row := range rows {
			if i >= len(names) || h.includes(row.at, names[i]) {
				h.crc = crc32.Update(crc32.Update(h.crc, castagnoli, row.key), castagnoli, row.value)
			}
		}
		rows, names = rows[:0], names[:0]
	}
	r.Scan(store.Key, from, Revision{Main: h.rev + 1}.AppendRowKey(nil), func(key, value []byte) bool {
		if !take(key, value) {
			return false
		}
		at, tombstone, parseErr := ParseRowKey(key)
		// newer etcd versions keep this tombstone; older ones remove it
		if err = parseErr; err != nil || at.Main == h.compacted && tombstone {
			return err == nil
		}
		if at.Main <= h.compacted { // these rows come first; all later rows are always hashed
			f, parseErr := Parse(value)
			if parseErr != nil {
				err = fmt.Errorf("row %v: %w", at, parseErr)
				return false
			}
			names = append(names, f.Key)
		}
		rows = append(rows, hashedRow{key, value, at})
		if len(rows) == cap(rows) {
			add()
		}
		return true
	})
	add()
	return err
}

// includes reports whether a row at or before the last compaction belongs in the hash. Normally the
// row belongs only if it is the newest row of a key that exists at h.rev. If no key at all exists
// at h.rev, every row that the last compaction kept belongs.
func (h *historyHash) includes(row Revision, key []byte) bool {
	e := h.hashIndex.find(key)
	if e == nil && !h.missingKept {
		e = findEntry(h.index, h.hashIndex, key)
	}
	if e == nil {
		return h.missingKept
	}
	m := keptRef(e, h.rev)
	if !h.anyLive {
		m, _ = e.find(h.compacted)
	}
	return !m.isZero() && !m.tombstone() && m.revision() == row
}

// hashStepBytes limits the bytes of rows that one Step reads; the last row may exceed it. Two steps are
// read ahead, and a sync of the WAL may have to wait for those reads.
const hashStepBytes = 1 << 20

// CompactionHasher computes the hash of a compaction. It reads every row before the compaction,
// from disk if necessary, so it runs in a separate goroutine. The writer removes nothing until the
// hash is complete. A CompactionHasher is not safe for concurrent use.
type CompactionHasher struct {
	result     CompactionHash
	index      *node // nil until all rows before the compaction are on disk
	hashIndex  *hashIndex
	openReader OpenReader
	settled    bool // bulk deletions up to the compaction were settled when index was captured
	started    bool
	anyLive    bool   // see historyHash
	next       []byte // the key of the first row not yet read
	done       bool
	// The last prefetch covered the rows from prefetchedFrom to prefetchedTo, which is nil at the end.
	prefetchedFrom, prefetchedTo []byte
}

func (k *Keyspace) newHasher(rev int64) *CompactionHasher {
	return &CompactionHasher{
		result:     CompactionHash{Revision: rev, Previous: k.compacted, Hash: crc32.Checksum([]byte(store.Key), castagnoli)},
		openReader: k.openReader, prefetchedTo: Revision{}.AppendRowKey(nil),
	}
}

// PendingHash returns the hasher that the caller should run now, or nil. The caller calls Step
// until it returns false, and then calls FinishHash. PendingHash also returns nil while rows that
// the hash covers are not yet on disk.
func (k *Keyspace) PendingHash() *CompactionHasher {
	h := k.pendingHash
	if h == nil || k.stored < k.compacted {
		return nil
	}
	if h.index == nil {
		h.index = k.View().index
		h.hashIndex = k.hashIndex
		h.settled = !k.unsettledUpTo(k.compacted)
	}
	return h
}

// SkipHash lets Sweep proceed without the hash of the last compaction.
func (k *Keyspace) SkipHash() { k.pendingHash = nil }

// FinishHash stores a completed hash. It ignores h if a later compaction has begun.
func (k *Keyspace) FinishHash(h *CompactionHasher) {
	if h != k.pendingHash {
		return
	}
	if !h.done {
		panic("mvcc: FinishHash called with an incomplete hash")
	}
	k.pendingHash = nil
	k.hashes = append(k.hashes[max(0, len(k.hashes)-maxHashes+1):len(k.hashes):len(k.hashes)], h.result)
}

// Step adds up to limit rows to the hash and reports whether more remain. An error means that the
// store cannot be read.
func (h *CompactionHasher) Step(limit int) (more bool, err error) {
	defer store.Catch(&err)
	if h.done {
		return false, nil
	}
	reader, err := h.openReader()
	if err != nil {
		return false, fmt.Errorf("hash for compaction: %w", err)
	}
	defer reader.Close()
	sum := historyHash{index: h.index, hashIndex: h.hashIndex, rev: h.result.Revision, compacted: h.result.Previous, crc: h.result.Hash}
	if !h.started {
		h.started = true
		h.anyLive = sum.hasLiveKey(true)
	}
	sum.anyLive = h.anyLive
	sum.missingKept = h.settled && sum.onlyPackedKeysMiss(reader)
	if p, ok := reader.(store.Prefetcher); ok {
		h.prefetch(p, limit)
	}
	read, size := 0, 0
	err = sum.addRows(reader, h.next, func(key, value []byte) bool {
		more = read == limit || size > hashStepBytes
		if more {
			h.next = bytes.Clone(key)
		}
		read++
		size += len(key) + len(value)
		return !more
	})
	if err != nil {
		return false, fmt.Errorf("hash for compaction: %w", err)
	}
	h.result.Hash = sum.crc
	h.done = !more
	return more, nil
}

// prefetch keeps the disk about one step ahead of the hash. It requests each row once, because a request
// costs a third as much CPU time as the hash, even if the file is cached.
func (h *CompactionHasher) prefetch(p store.Prefetcher, limit int) {
	for h.prefetchedTo != nil && bytes.Compare(h.prefetchedFrom, h.next) <= 0 {
		h.prefetchedFrom = h.prefetchedTo
		h.prefetchedTo = p.Prefetch(store.Key, h.prefetchedFrom, limit, hashStepBytes)
	}
}
