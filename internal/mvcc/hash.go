package mvcc

import (
	"fmt"
	"hash/crc32"
	"slices"

	"kvd/internal/store"
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// HashKV returns etcd's hash of the history up to revision rev (0: the newest), which is
// equal on all members: CRC-32C over the row keys and values that a compaction at rev
// would keep. For the revision of one of the last compactions it returns the hash that was
// computed then. It sees only revisions that are on disk: the caller must flush first. For
// a negative rev it returns the hash of nothing.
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
	// All rows after the view's own compaction belong to the hash. A later compaction may
	// have removed some of them before the reader was opened, even if it is before rev.
	removing := func() bool { return v.tooOldFor(max(v.compacted, 0)) }
	if removing() {
		return 0, ErrViewTooOld
	}
	h := historyHash{index: v.index, hashIndex: v.hashIndex, rev: rev, compacted: v.compacted, crc: crc32.Checksum([]byte(store.Key), castagnoli)}
	h.anyLive, h.missingKept = h.hasLiveKey(tombstones), !v.unsettled && h.onlyPackedKeysMiss(reader)
	if err := h.addRows(reader, nil, func([]byte, []byte) bool { return true }); err != nil {
		return 0, fmt.Errorf("hash: %w", err)
	}
	if v.tooOldFor(rev) || (!h.anyLive || h.missingKept) && removing() { // includes has read the index for these revisions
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
	// missingKept says that every row up to the last compaction is the only one of a live key, unless the
	// hash index has the key. It saves a walk down the tree for each packed key.
	missingKept bool
	crc         uint32
}

// onlyPackedKeysMiss reports whether missingKept holds for the rows of r, while no later compaction removes anything and
// the bulk deletions are settled.
func (h *historyHash) onlyPackedKeysMiss(r store.Reader) bool {
	finished, _, err := ParseRowKey(r.Value(store.Meta, []byte(finishedCompact)))
	return err == nil && finished.Main == h.compacted && h.hashIndex.partial.Load()
}

// hasLiveKey reports whether a compaction at rev would keep any key. If it would not, etcd
// hashes every row that is still there. For the hash of a compaction, etcd also counts
// tombstones of revision rev as kept.
func (h *historyHash) hasLiveKey(tombstones bool) (found bool) {
	walk(h.index, h.hashIndex, AllKeys(), func(e *keyEntry) bool {
		m := keptRef(e, h.rev)
		found = !m.isZero() && (!m.tombstone() || tombstones)
		return !found
	})
	return found
}

// keptRef returns the row of e that a compaction at rev keeps, by etcd's rules: the newest
// one, but a tombstone only if it is of revision rev. If a transaction at rev has deleted
// the key and put it again, the tombstone counts.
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

// hashedRow is a row that may belong to a hash.
type hashedRow struct {
	key, value []byte
	at         Revision
}

// addRows adds the rows from a row key on that belong to the hash, until take returns false. The keys of several
// rows are looked up together, which saves a seventh of the time in a large store.
func (h *historyHash) addRows(r store.Reader, from []byte, take func(key, value []byte) bool) (err error) {
	rows, names := make([]hashedRow, 0, prefetchKeys), make([][]byte, 0, prefetchKeys)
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
		at, tombstone, bad := ParseRowKey(key)
		if err = bad; err != nil || at.Main == h.compacted && tombstone { // new versions of etcd keep that, old ones remove it
			return err == nil
		}
		if at.Main <= h.compacted { // these come first; all later rows belong to the hash
			f, bad := Parse(value)
			if bad != nil {
				err = fmt.Errorf("row %v: %w", at, bad)
				return false
			}
			names = append(names, f.Key)
		}
		if rows = append(rows, hashedRow{key, value, at}); len(rows) == cap(rows) {
			add()
		}
		return true
	})
	add()
	return err
}

// includes reports whether a row up to the last compaction belongs to the hash: if it is the newest
// of a key that exists at rev; or, if no key exists at rev, if the compaction has kept it.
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
