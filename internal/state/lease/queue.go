package lease

import (
	"container/heap"
	"time"

	"github.com/tidwall/btree"
)

// deadlineQueue holds a time for each lease and finds the earliest that is due. Leases with the
// same time are ordered by ID.
type deadlineQueue struct {
	heap entryHeap
	// byID is a B-tree because most IDs ascend. With a hash map, both grants and the GC would take
	// a cache miss per lease.
	byID btree.Map[ID, *entry]
}

type entry struct {
	id        ID
	deadline  time.Time // the time that was set
	due       time.Time // when queue.due returns the lease: the deadline, or later if postponed
	heapIndex int       // index in the heap, or notInHeap
}

const (
	notInHeap  = -1
	treeDegree = 64 // twice the default, which halves the node allocations
)

// set sets the time of a lease, replacing any earlier one.
func (q *deadlineQueue) set(id ID, at time.Time) {
	e, ok := q.byID.Get(id)
	if !ok {
		q.add(id, at)
		return
	}
	e.deadline = at
	e.due = at
	if e.heapIndex == notInHeap {
		heap.Push(&q.heap, e)
	} else {
		heap.Fix(&q.heap, e.heapIndex)
	}
}

// setNew sets the time of a lease that has none.
func (q *deadlineQueue) setNew(id ID, at time.Time) {
	if _, ok := q.byID.Get(id); !ok {
		q.add(id, at)
	}
}

func (q *deadlineQueue) add(id ID, at time.Time) {
	e := &entry{id: id, deadline: at, due: at}
	q.byID.Load(id, e)
	heap.Push(&q.heap, e)
}

// fill populates an empty queue. For many leases, this is much faster than adding them one at a
// time.
func (q *deadlineQueue) fill(leases []Lease, at func(Lease) time.Time) {
	const slabEntries = 128 // entries per allocation; one live entry retains the whole allocation
	q.byID = *btree.NewMap[ID, *entry](treeDegree)
	q.heap = make(entryHeap, len(leases))
	var free []entry
	for i, l := range leases {
		if len(free) == 0 {
			free = make([]entry, min(slabEntries, len(leases)-i))
		}
		e := &free[0]
		when := at(l)
		free = free[1:]
		*e = entry{id: l.ID, deadline: when, due: when, heapIndex: i}
		q.heap[i] = e
		q.byID.Load(l.ID, e)
	}
	heap.Init(&q.heap)
}

// postpone delays the time at which q.due returns a lease.
func (q *deadlineQueue) postpone(id ID, due time.Time) {
	e, _ := q.byID.Get(id)
	e.due = due
	heap.Fix(&q.heap, e.heapIndex)
}

// suspend stops q.due from returning a lease, but keeps the lease's deadline.
func (q *deadlineQueue) suspend(id ID) {
	if e, ok := q.byID.Get(id); ok && e.heapIndex != notInHeap {
		heap.Remove(&q.heap, e.heapIndex)
		e.heapIndex = notInHeap
	}
}

// resume reactivates a suspended lease and makes it due at the given time.
func (q *deadlineQueue) resume(id ID, due time.Time) {
	if e, ok := q.byID.Get(id); ok && e.heapIndex == notInHeap {
		e.due = due
		heap.Push(&q.heap, e)
	}
}

func (q *deadlineQueue) remove(id ID) {
	q.suspend(id)
	q.byID.Delete(id)
}

// due returns the earliest lease if its time has come. The lease stays in the queue.
func (q *deadlineQueue) due(now time.Time) (ID, bool) {
	if len(q.heap) == 0 || q.heap[0].due.After(now) {
		return 0, false
	}
	return q.heap[0].id, true
}

// entryHeap implements heap.Interface for a queue.
type entryHeap []*entry

func (h entryHeap) Len() int { return len(h) }

func (h entryHeap) Less(i, j int) bool {
	if c := h[i].due.Compare(h[j].due); c != 0 {
		return c < 0
	}
	return h[i].id < h[j].id
}

func (h entryHeap) Swap(i, j int) {
	h[i], h[j] = h[j], h[i]
	h[i].heapIndex, h[j].heapIndex = i, j
}

func (h *entryHeap) Push(e any) {
	entry := e.(*entry)
	entry.heapIndex = len(*h)
	*h = append(*h, entry)
}

func (h *entryHeap) Pop() any {
	last := len(*h) - 1
	e := (*h)[last]
	(*h)[last] = nil
	*h = (*h)[:last]
	return e
}
