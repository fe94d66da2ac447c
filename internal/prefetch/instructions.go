//go:build amd64 || arm64

package prefetch

import "unsafe"

// Value has the processor fetch the begin of a value from memory while it goes on. The address may
// be nil.
//
//go:noescape
func Value(value *byte)

// Line is Value for what fits into a single line of the processor's cache.
//
//go:noescape
func Line(address unsafe.Pointer)
