package mvcc

import (
	"iter"
	"math/bits"
	"unsafe"

	"kvd/internal/base/prefetch"
)

// Keys that were written in random order have their entries scattered across the heap. Visiting
// them in key order touches a different memory page for each key, and translating a page's address
// takes several times as long as reading from it.
const (
	orderedKeys = 1 << 17 // keys per batch, so that the batch's order stays in the CPU cache
	pageBuckets = 1 << 12
	pageShift   = 13 // the Go allocator groups objects of one size class in 8 KiB pages
	// prefetchDistance is how many keys ahead a loop prefetches.
	prefetchDistance = 16
)

// inMemoryOrder yields each key once, grouping the keys whose entries share a memory page. The
// order is only an optimization, and results must not depend on it.
func inMemoryOrder(keys []deletedKey) iter.Seq[*deletedKey] {
	return func(yield func(*deletedKey) bool) {
		order := make([]int32, min(len(keys), orderedKeys))
		starts := make([]int32, min(1<<bits.Len(uint(len(keys))), pageBuckets))
		bucket := func(k *deletedKey) *int32 { return &starts[int(uintptr(k.key.p)>>pageShift)&(len(starts)-1)] }
		for ; len(keys) > 0; keys = keys[len(order):] {
			order = order[:min(len(keys), len(order))]
			clear(starts)
			for i := range order {
				*bucket(&keys[i])++
			}
			sum := int32(0)
			for i, n := range starts {
				starts[i] = sum
				sum += n
			}
			for i := range order {
				next := bucket(&keys[i])
				order[*next] = int32(i)
				*next++
			}
			for at, i := range order {
				prefetch.Line(unsafe.Pointer(&keys[order[min(at+2*prefetchDistance, len(order)-1)]]))
				prefetch.Line(keys[order[min(at+prefetchDistance, len(order)-1)]].key.p)
				if !yield(&keys[i]) {
					return
				}
			}
		}
	}
}
