package store

import (
	"bytes"
	"os"
	"sort"
	"unsafe"

	"golang.org/x/sys/unix"

	"kvd/internal/base/invariant"
)

// bbolt advises the kernel to read single pages, so a long read of an uncached file would wait for the
// disk at every page. This file has two remedies. Every reader reads ahead while its rows are
// contiguous. Prefetch follows the tree instead, so it also helps once commits have reused free pages.

const (
	// readAheadBytes is the size of one read-ahead request. By default, the kernel reads no more
	// than this per call.
	readAheadBytes = 128 << 10
	// Rows count as contiguous if they span at most readAheadSpread times their total size.
	readAheadSpread = 4
	// A group of rows is complete when it reaches one of these limits. It has at least two rows.
	groupRows  = 32
	groupBytes = readAheadBytes / 4
)

// rowGroup describes rows that were read one after the other.
type rowGroup struct {
	firstKey    []byte
	rows, bytes int
}

// noteRow records that a row was read, and calls readAhead for each complete group of rows. The key
// must be a slice that bbolt returned.
func (r *fileReader) noteRow(key, value []byte) {
	if limit := r.file.options.DropCacheBytes; limit > 0 && r.file.readBytes.Add(int64(len(key)+len(value))) >= limit {
		r.file.readBytes.Store(0)
		_ = r.dropCache() // The pages only stay mapped.
	}
	if r.isPrefetching {
		return
	}
	g := &r.recent
	if g.rows == 0 {
		g.firstKey = key
	}
	g.rows++
	g.bytes += len(key) + len(value)
	if g.rows == groupRows || g.rows > 1 && g.bytes >= groupBytes {
		r.readAhead(g.firstKey, key, g.bytes)
		*g = rowGroup{}
	}
}

// readAhead asks the kernel to read the next part of the file if the rows from firstKey to lastKey,
// which have the given total size, are contiguous, as appended rows are.
func (r *fileReader) readAhead(firstKey, lastKey []byte, size int) {
	first := r.offsetOf(firstKey)
	last := r.offsetOf(lastKey)
	next := (last/readAheadBytes + 1) * readAheadBytes
	contiguous := first >= 0 && last >= first && last-first <= readAheadSpread*size
	if !contiguous || next == r.readAheadOffset || int64(next) >= r.tx.Size() {
		return
	}
	r.readAheadOffset = next
	r.willNeed(int64(next), int64(next+readAheadBytes))
}

// willRead asks the kernel to read a large value at once. Reading ahead of its row does not cover the
// value's own pages. The value must be a slice that bbolt returned.
func (r *fileReader) willRead(value []byte) {
	if len(value) >= groupBytes {
		offset := r.offsetOf(value)
		r.willNeed(int64(offset), int64(offset+len(value)))
	}
}

// scanWhole visits all rows of a bucket, for a caller that reads every byte of them.
func (r *fileReader) scanWhole(bucket Bucket, visit func(key, value []byte) bool) {
	r.scan(bucket, nil, nil, true, func(key, value []byte) bool {
		r.willRead(value)
		return visit(key, value)
	})
}

// offsetOf returns the position in the file of a slice that bbolt returned.
func (r *fileReader) offsetOf(b []byte) int {
	return int(uintptr(unsafe.Pointer(unsafe.SliceData(b))) - r.handle.db.Info().Data)
}

// willNeed asks the kernel to read the file between two offsets. It does not wait for the disk.
//
// The kernel requires an address at the start of one of its pages, which can be larger than the database's.
func (r *fileReader) willNeed(from, to int64) {
	data := r.handle.db.Info().Data
	from -= from % int64(os.Getpagesize())
	for to = min(to, r.tx.Size()); from < to; from += readAheadBytes {
		length := min(readAheadBytes, to-from)
		_, _, errno := unix.Syscall(unix.SYS_MADVISE, data+uintptr(from), uintptr(length), unix.MADV_WILLNEED)
		invariant.Check(errno != unix.EINVAL, "the read-ahead at offset %d is invalid", from) // It is only a hint.
	}
}

const (
	// prefetchLeaves is the number of leaves whose sizes Prefetch waits for at once.
	prefetchLeaves = 32
	// Leaves that start at most this many bytes apart are requested together with the pages between
	// them, which are usually their own overflow pages.
	prefetchGapBytes = 64 << 10
)

// Prefetch implements Prefetcher. A branch page has the numbers of its leaves, but only a leaf's first
// page has its size. So Prefetch requests the first pages of several leaves, waits for them, and then
// requests the rest.
func (r *fileReader) Prefetch(bucket Bucket, from []byte, rows, size int) (next []byte) {
	defer r.catchCorruption()
	r.isPrefetching = true
	b := r.tx.Bucket([]byte(bucket))
	if b == nil || b.Root() == 0 { // A bucket without a root page is stored inside its parent.
		return nil
	}
	pageSize := int64(r.handle.db.Info().PageSize)
	for more := true; more; more = from != nil && rows > 0 && size > 0 {
		var leaves []leafRef
		leaves, from = r.leavesFrom(uint64(b.Root()), from)
		ends := r.requestFirstPages(leaves, pageSize)
		for i, leaf := range leaves {
			page := r.pageAt(leaf.offset)
			end := leaf.offset + int64(len(page))
			if size <= 0 && ends[i] < end { // Leaves that are already requested cost nothing more.
				return bytes.Clone(leaf.firstKey)
			}
			r.willNeed(ends[i], end)
			rows -= rowCount(page)
			size -= len(page)
		}
	}
	return bytes.Clone(from)
}

// leafRef is a leaf as its branch page describes it.
type leafRef struct {
	offset   int64
	firstKey []byte
}

// leavesFrom returns up to prefetchLeaves leaves in key order, starting with the one
// that would contain key. It also returns the first key of the following leaf, or nil at the end.
func (r *fileReader) leavesFrom(root uint64, key []byte) (leaves []leafRef, next []byte) {
	pageSize := int64(r.handle.db.Info().PageSize)
	var parent []byte
	var index, count int
	page := r.pageAt(int64(root) * pageSize)
	for pageFlags(page) == branchPage {
		if index+1 < count {
			_, next = branchRow(parent, index+1)
		}
		parent = page
		count = rowCount(parent)
		index = sort.Search(count-1, func(i int) bool {
			_, first := branchRow(parent, i+1)
			return bytes.Compare(first, key) > 0
		})
		child, _ := branchRow(parent, index)
		page = r.pageAt(int64(child) * pageSize)
	}
	for ; index < count; index++ {
		child, first := branchRow(parent, index)
		if len(leaves) == prefetchLeaves {
			return leaves, first
		}
		leaves = append(leaves, leafRef{int64(child) * pageSize, first})
	}
	return leaves, next
}

// requestFirstPages requests at least the first page of each leaf, and returns the offset at which each
// leaf's request ends.
func (r *fileReader) requestFirstPages(leaves []leafRef, pageSize int64) (ends []int64) {
	start := 0
	for i, leaf := range leaves {
		if i+1 < len(leaves) {
			if next := leaves[i+1].offset; leaf.offset < next && next-leaf.offset <= prefetchGapBytes {
				ends = append(ends, next)
				continue
			}
		}
		ends = append(ends, leaf.offset+pageSize)
		r.willNeed(leaves[start].offset, leaf.offset+pageSize)
		start = i + 1
	}
	return ends
}

// pageAt returns the page at an offset, with its overflow pages. It panics if they are outside the file.
func (r *fileReader) pageAt(offset int64) []byte {
	info := r.handle.db.Info()
	file := unsafe.Slice(*(**byte)(unsafe.Pointer(&info.Data)), r.tx.Size()) // The mapping is not Go's memory.
	pages := 1 + int64(overflowPages(file[offset:]))
	return file[offset:][:pages*int64(info.PageSize)]
}
