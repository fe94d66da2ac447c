package keys

import (
	"cmp"
	"container/heap"
	"slices"
)

// Counter holds the number of keys or writes under a prefix, and their size in bytes.
type Counter struct {
	Prefix string `json:"prefix"`
	Count  int64  `json:"count"`
	Bytes  int64  `json:"bytes"`
}

func byCount(c *Counter) int64 { return c.Count }
func byBytes(c *Counter) int64 { return c.Bytes }

// Counters tracks the heaviest prefixes in bounded memory, using the Space-Saving algorithm.
//
// The number of counters is limited to max. Counts are exact until all are in use. After that, a
// new prefix replaces the lightest one and inherits its counts. A count can therefore be too high
// but never too low, and a prefix with more than 1/max of the total weight is never evicted.
type Counters struct {
	max      int
	weight   func(*Counter) int64
	Sum      Counter // exact total of everything added
	byPrefix map[string]*heapEntry
	heap     minHeap
}

// heapEntry is a Counter with its position in the heap.
type heapEntry struct {
	Counter
	at     int
	weight func(*Counter) int64
}

func newCounters(capacity int, weight func(*Counter) int64) *Counters {
	return &Counters{max: capacity, weight: weight, byPrefix: map[string]*heapEntry{}}
}

func (c *Counters) add(prefix string, count, bytes int64) {
	c.Sum.Count += count
	c.Sum.Bytes += bytes
	e := c.byPrefix[prefix]
	switch {
	case e != nil:
	case len(c.byPrefix) < c.max:
		e = &heapEntry{Counter: Counter{Prefix: prefix}, weight: c.weight}
		heap.Push(&c.heap, e)
		c.byPrefix[prefix] = e
	default:
		e = c.heap[0]
		delete(c.byPrefix, e.Prefix)
		e.Prefix = prefix
		c.byPrefix[prefix] = e
	}
	e.Count += count
	e.Bytes += bytes
	heap.Fix(&c.heap, e.at)
}

// Top returns the n heaviest counters in descending order.
func (c *Counters) Top(n int) []Counter {
	all := make([]Counter, 0, len(c.byPrefix))
	for _, e := range c.byPrefix {
		all = append(all, e.Counter)
	}
	slices.SortFunc(all, func(a, b Counter) int {
		return cmp.Or(cmp.Compare(c.weight(&b), c.weight(&a)), cmp.Compare(a.Prefix, b.Prefix))
	})
	return all[:min(n, len(all))]
}

// minHeap orders counters by weight, with the lightest at the root.
type minHeap []*heapEntry

func (h minHeap) Len() int { return len(h) }

func (h minHeap) Less(i, j int) bool {
	return h[i].weight(&h[i].Counter) < h[j].weight(&h[j].Counter)
}

func (h minHeap) Swap(i, j int) {
	h[i], h[j] = h[j], h[i]
	h[i].at, h[j].at = i, j
}

// Push implements heap.Interface.
func (h *minHeap) Push(x any) {
	c := x.(*heapEntry)
	c.at = len(*h)
	*h = append(*h, c)
}

// Pop implements heap.Interface.
func (h *minHeap) Pop() any {
	last := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return last
}
