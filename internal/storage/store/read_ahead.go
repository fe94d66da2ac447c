package store

import (
	"unsafe"

	"golang.org/x/sys/unix"
)

const (
	// readAheadBytes is the size of one read-ahead request. By default, the kernel reads no more
	// than this per call.
	readAheadBytes = 128 << 10
	// Rows count as contiguous if they span at most readAheadSpread times their total size.
	readAheadSpread = 4
)

// readAhead asks the kernel to read the next part of the file if the given rows are contiguous, as
// appended rows are. bbolt advises the kernel to read single pages, so a long scan of an uncached
// file would otherwise wait for the disk at every page.
func (r *fileReader) readAhead(rows []row) {
	data := r.handle.db.Info().Data
	size := 0
	offsetOf := func(entry row) int { return int(uintptr(unsafe.Pointer(unsafe.SliceData(entry.key))) - data) }
	for _, entry := range rows {
		size += len(entry.key) + len(entry.value)
	}
	first := offsetOf(rows[0])
	last := offsetOf(rows[len(rows)-1])
	next := (last/readAheadBytes + 1) * readAheadBytes
	contiguous := first >= 0 && last >= first && last-first <= readAheadSpread*size
	if !contiguous || next == r.readAheadOffset || int64(next) >= r.tx.Size() {
		return
	}
	r.readAheadOffset = next
	length := min(readAheadBytes, r.tx.Size()-int64(next))
	unix.Syscall(unix.SYS_MADVISE, data+uintptr(next), uintptr(length), unix.MADV_WILLNEED) //nolint:errcheck // only speed depends on it
}
