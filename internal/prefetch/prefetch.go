// Package prefetch has the processor fetch from memory what is needed soon, so that the waits overlap.
package prefetch

import "unsafe"

// Ends fetches the first and the last of some bytes, which may lie in two lines of the processor's cache.
func Ends(start unsafe.Pointer, bytes int) {
	Line(start)
	Line(unsafe.Add(start, max(bytes-1, 0)))
}
