//go:build !amd64 && !arm64

package prefetch

import "unsafe"

// Value does nothing on this architecture.
func Value(*byte) {}

// Line does nothing on this architecture.
func Line(unsafe.Pointer) {}
