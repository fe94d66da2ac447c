package mvcc

import (
	"iter"
	"math/bits"
	"unsafe"

	"kvd/internal/prefetch"
)

// Keys that were put in a random order have their entries all over the heap. A walk by key then
// finds each on another page of memory, and to look up a page takes several times as long as to fetch from it.
const (
	orderedKeys = 1 << 17 // are ordered at once: their list stays in the processor's cache
	pageBuckets = 1 << 12
	pageShift   = 13 // the allocator gives objects of one size 8 KiB at a time
	// prefetchDistance is how many keys ahead a walk has the processor fetch from memory.
	prefetchDistance = 16
)

// inMemoryOrder yields each of the keys once, those one after the other whose entries share a page.
// Nothing but speed may depend on the order.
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
				starts[i], sum = sum, sum+n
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
