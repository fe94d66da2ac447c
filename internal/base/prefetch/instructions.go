//go:build amd64 || arm64

package prefetch

import "unsafe"

// Value prefetches the start of a value into the CPU cache, without waiting for it. The address may
// be nil.
//
//go:noescape
func Value(value *byte)

// Line is like Value, but prefetches only the cache line that contains address.
//
//go:noescape
func Line(address unsafe.Pointer)
