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
	byID btree.Map[ID, *entry] // most IDs ascend: in a hash map each grant, and the collector for each lease, would miss the cache
}

type entry struct {
	id        ID
	deadline  time.Time // as set
	due       time.Time // when it is returned: at the deadline, or later
	heapIndex int       // index in the heap, or notInHeap
}

const (
	notInHeap  = -1
	treeDegree = 64 // twice the usual: half as many nodes to allocate
)

// set sets the time of a lease, whatever was set before.
func (q *queue) set(id ID, at time.Time) {
	e, ok := q.byID.Get(id)
	if !ok {
		q.add(id, at)
		return
	}
	e.deadline, e.due = at, at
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

// fill puts leases into an empty queue. For many this takes a fraction of the time that
// adding them one by one would.
func (q *queue) fill(leases []Lease, at func(Lease) time.Time) {
	const together = 128 // entries in one piece of memory, which is freed when the last of them is
	q.byID, q.heap = *btree.NewMap[ID, *entry](treeDegree), make(times, len(leases))
	var free []entry
	for i, l := range leases {
		if len(free) == 0 {
			free = make([]entry, min(together, len(leases)-i))
		}
		e, when := &free[0], at(l)
		free = free[1:]
		*e = entry{id: l.ID, deadline: when, due: when, heapIndex: i}
		q.heap[i] = e
		q.byID.Load(l.ID, e)
	}
	heap.Init(&q.heap)
}

// postpone makes due return a lease later.
func (q *queue) postpone(id ID, due time.Time) {
	e, _ := q.byID.Get(id)
	e.due = due
	heap.Fix(&q.heap, e.heapIndex)
}

// suspend keeps a lease's time, but due does not return the lease any more.
func (q *queue) suspend(id ID) {
	if e, ok := q.byID.Get(id); ok && e.heapIndex != notInHeap {
		heap.Remove(&q.heap, e.heapIndex)
		e.heapIndex = notInHeap
	}
}

// resume lets due return a suspended lease again.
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

// times is the heap of a queue, for container/heap.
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
