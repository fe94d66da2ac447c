//go:build !amd64 && !arm64

package prefetch

import "unsafe"

// Value does nothing on this processor.
func Value(*byte) {}

// Line does nothing on this processor.
func Line(unsafe.Pointer) {}
