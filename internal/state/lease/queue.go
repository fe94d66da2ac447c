package lease

import (
	"container/heap"
	"time"

	"github.com/tidwall/btree"
)

// queue holds a time for each lease and finds the earliest that is due. Leases with the
// same time are ordered by ID.
type queue struct {
	heap times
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
func (q *queue) set(id ID, at time.Time) {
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
func (q *queue) setNew(id ID, at time.Time) {
	if _, ok := q.byID.Get(id); !ok {
		q.add(id, at)
	}
}

func (q *queue) add(id ID, at time.Time) {
	e := &entry{id: id, deadline: at, due: at}
	q.byID.Load(id, e)
	heap.Push(&q.heap, e)
}

// fill populates an empty queue. For many leases, this is much faster than adding them one at a
// time.
func (q *queue) fill(leases []Lease, at func(Lease) time.Time) {
	const together = 128 // entries per allocation; one live entry retains the whole allocation
	q.byID = *btree.NewMap[ID, *entry](treeDegree)
	q.heap = make(times, len(leases))
	var free []entry
	for i, l := range leases {
		if len(free) == 0 {
			free = make([]entry, min(together, len(leases)-i))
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
func (q *queue) postpone(id ID, due time.Time) {
	e, _ := q.byID.Get(id)
	e.due = due
	heap.Fix(&q.heap, e.heapIndex)
}

// suspend stops q.due from returning a lease, but keeps the lease's deadline.
func (q *queue) suspend(id ID) {
	if e, ok := q.byID.Get(id); ok && e.heapIndex != notInHeap {
		heap.Remove(&q.heap, e.heapIndex)
		e.heapIndex = notInHeap
	}
}

// resume reactivates a suspended lease and makes it due at the given time.
func (q *queue) resume(id ID, due time.Time) {
	if e, ok := q.byID.Get(id); ok && e.heapIndex == notInHeap {
		e.due = due
		heap.Push(&q.heap, e)
	}
}

func (q *queue) remove(id ID) {
	q.suspend(id)
	q.byID.Delete(id)
}

// due returns the earliest lease if its time has come. The lease stays in the queue.
func (q *queue) due(now time.Time) (ID, bool) {
	if len(q.heap) == 0 || q.heap[0].due.After(now) {
		return 0, false
	}
	return q.heap[0].id, true
}

// times implements heap.Interface for a queue.
type times []*entry

func (t times) Len() int { return len(t) }

func (t times) Less(i, j int) bool {
	if c := t[i].due.Compare(t[j].due); c != 0 {
		return c < 0
	}
	return t[i].id < t[j].id
}

func (t times) Swap(i, j int) {
	t[i], t[j] = t[j], t[i]
	t[i].heapIndex, t[j].heapIndex = i, j
}

func (t *times) Push(e any) {
	entry := e.(*entry)
	entry.heapIndex = len(*t)
	*t = append(*t, entry)
}

func (t *times) Pop() any {
	last := len(*t) - 1
	e := (*t)[last]
	(*t)[last] = nil
	*t = (*t)[:last]
	return e
}
