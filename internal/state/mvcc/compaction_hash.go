package mvcc

import (
	"bytes"
	"fmt"
	"hash/crc32"

	"kvd/internal/storage/store"
)

// hashStepBytes limits the bytes of rows that one Step reads; the last row may exceed it. It
// corresponds to about 64 disk reads.
const hashStepBytes = 256 << 10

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
}

func (k *Keyspace) newHasher(rev int64) *CompactionHasher {
	return &CompactionHasher{
		result:     CompactionHash{Revision: rev, Previous: k.compacted, Hash: crc32.Checksum([]byte(store.Key), castagnoli)},
		openReader: k.openReader,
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
