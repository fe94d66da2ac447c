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
