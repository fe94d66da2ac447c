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

func (s *Counters) add(prefix string, count, bytes int64) {
	s.Sum.Count += count
	s.Sum.Bytes += bytes
	c := s.byPrefix[prefix]
	switch {
	case c != nil:
	case len(s.byPrefix) < s.max:
		c = &heapEntry{Counter: Counter{Prefix: prefix}, weight: s.weight}
		heap.Push(&s.heap, c)
		s.byPrefix[prefix] = c
	default:
		c = s.heap[0]
		delete(s.byPrefix, c.Prefix)
		c.Prefix = prefix
		s.byPrefix[prefix] = c
	}
	c.Count += count
	c.Bytes += bytes
	heap.Fix(&s.heap, c.at)
}

// Top returns the n heaviest counters in descending order.
func (s *Counters) Top(n int) []Counter {
	all := make([]Counter, 0, len(s.byPrefix))
	for _, c := range s.byPrefix {
		all = append(all, c.Counter)
	}
	slices.SortFunc(all, func(a, b Counter) int {
		return cmp.Or(cmp.Compare(s.weight(&b), s.weight(&a)), cmp.Compare(a.Prefix, b.Prefix))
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
