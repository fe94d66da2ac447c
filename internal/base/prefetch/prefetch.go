// Package prefetch issues CPU prefetch instructions, so that the cache misses of upcoming memory
// accesses overlap.
package prefetch

import "unsafe"

// Ends prefetches the first and the last byte of a memory range, which may lie in different cache
// lines.
func Ends(start unsafe.Pointer, bytes int) {
	Line(start)
	Line(unsafe.Add(start, max(bytes-1, 0)))
}

// Bytes prefetches the beginning of b. The hardware prefetcher loads the rest of a long slice.
func Bytes(b []byte) {
	const (
		step     = 320 // bytes that one call to Value covers
		maxBytes = 1 << 10
	)
	for at := 0; at < min(len(b), maxBytes); at += step {
		Value(&b[at])
	}
}
