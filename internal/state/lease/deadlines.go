package lease

import (
	"cmp"
	"container/heap"
	"math"
	"slices"
	"time"

	"github.com/tidwall/btree"
)

const (
	// CheckpointInterval is how often the remaining TTL of a long lease is written to the Raft log.
	CheckpointInterval = 5 * time.Minute

	defaultRetry = 7 * time.Second

	// If there are at least spreadThreshold leases, a new leader spreads out their expiry times.
	// Otherwise, leases that expire together would use up the revocation capacity for a while.
	spreadThreshold      = 1000
	maxExpiriesPerSecond = 750 // maximum rate after spreading
)

// Deadlines tracks when leases expire. Only the leader has deadlines, and they are never written to
// the Raft log. The zero value is empty.
type Deadlines struct {
	Retry       time.Duration // delay before a due lease is returned again; default 7 s
	Checkpoints bool          // whether Schedule and Promote plan checkpoints

	expiries    deadlineQueue // every lease; one whose revocation has been proposed is suspended
	checkpoints deadlineQueue
}

// Set sets the time at which a lease expires, replacing any earlier deadline.
func (d *Deadlines) Set(id ID, at time.Time) { d.expiries.set(id, at) }

// SetNew is like Set, but does nothing if the lease already has a deadline.
func (d *Deadlines) SetNew(id ID, at time.Time) { d.expiries.setNew(id, at) }

// Remove forgets a lease.
func (d *Deadlines) Remove(id ID) {
	d.expiries.remove(id)
	d.checkpoints.remove(id)
}

// Clear forgets all leases. It is called when the member loses leadership.
func (d *Deadlines) Clear() {
	d.expiries = deadlineQueue{}
	d.checkpoints = deadlineQueue{}
}

// Len returns the number of leases.
func (d *Deadlines) Len() int { return d.expiries.byID.Len() }

// Deadline returns the time at which the lease expires or has expired.
func (d *Deadlines) Deadline(id ID) (at time.Time, ok bool) {
	e, ok := d.expiries.byID.Get(id)
	if !ok {
		return time.Time{}, false
	}
	return e.deadline, true
}

// Expired returns up to limit expired leases, earliest first. It returns a lease again after Retry,
// until the lease is removed, gets a new deadline, or is passed to Proposed.
func (d *Deadlines) Expired(now time.Time, limit int) []ID {
	var ids []ID
	for len(ids) < limit {
		id, ok := d.expiries.due(now)
		if !ok {
			break
		}
		d.expiries.postpone(id, now.Add(d.retry()))
		ids = append(ids, id)
	}
	return ids
}

// Proposed records that the lease's revocation is in the leader's log, where it remains for as long
// as this member is the leader. Expired then stops returning the lease. A second revocation could
// hit a new lease that was granted with the same ID after the first revocation.
func (d *Deadlines) Proposed(id ID) { d.expiries.suspend(id) }

// Rejected records that a proposed revocation was rejected, for example because of an alarm.
// Expired returns the lease again after Retry.
func (d *Deadlines) Rejected(id ID, now time.Time) { d.expiries.resume(id, now.Add(d.retry())) }

func (d *Deadlines) retry() time.Duration { return cmp.Or(d.Retry, defaultRetry) }

// Promote gives every lease a deadline when this member becomes the leader. The previous leader's
// deadlines are unknown, so each lease gets the remaining TTL from its last checkpoint, or else its
// full TTL. The argument extend is added in both cases.
func (d *Deadlines) Promote(v View, now time.Time, extend time.Duration) {
	d.Clear()
	leases := v.All()
	slices.SortFunc(leases, func(a, b Lease) int { return cmp.Or(cmp.Compare(a.Left(), b.Left()), cmp.Compare(a.ID, b.ID)) })
	var from, to time.Duration // the window of leases that expire together
	n := 0                     // number of leases in the window
	d.expiries.fill(leases, func(l Lease) time.Time {
		left := seconds(l.Left())
		delay := time.Duration(0)
		n++
		switch {
		case len(leases) < spreadThreshold:
		case n == 1 || left > to:
			from = left
			to = left + time.Second
			n = 1
		case n > maxExpiriesPerSecond:
			// The n-th lease in a window expires n/maxExpiriesPerSecond seconds after the window
			// begins.
			delay = time.Duration(float64(time.Second)*float64(n)/maxExpiriesPerSecond) - (left - from)
			to = from + delay
		}
		return now.Add(extend + left + delay)
	})
	if !d.Checkpoints {
		return
	}
	if long := slices.IndexFunc(leases, hasCheckpoints); long >= 0 {
		d.checkpoints.fill(leases[long:], func(Lease) time.Time { return now.Add(CheckpointInterval) })
	}
}

// Checkpoint is the remaining time of a lease, in seconds.
type Checkpoint struct {
	ID        ID
	Remaining int64
}

// Schedule schedules the next checkpoint of a lease that has just been granted or checkpointed.
// Short leases are not checkpointed.
func (d *Deadlines) Schedule(l Lease, now time.Time) {
	if d.Checkpoints && hasCheckpoints(l) {
		d.checkpoints.set(l.ID, now.Add(CheckpointInterval))
		return
	}
	d.checkpoints.remove(l.ID)
}

// hasCheckpoints reports whether the lease is long enough to need checkpoints.
func hasCheckpoints(l Lease) bool { return seconds(l.Left()) > CheckpointInterval }

// DueCheckpoints returns up to limit checkpoints to propose. Once a checkpoint is applied, the
// caller must call Schedule for its lease. Until then, the checkpoint is returned again after
// Retry.
func (d *Deadlines) DueCheckpoints(v View, now time.Time, limit int) []Checkpoint {
	var checkpoints []Checkpoint
	for len(checkpoints) < limit {
		id, ok := d.checkpoints.due(now)
		if !ok {
			break
		}
		l, known := v.Lease(id)
		at, running := d.Deadline(id)
		if !known || !running || !now.Before(at) {
			d.checkpoints.remove(id)
			continue
		}
		left := int64(math.Ceil(at.Sub(now).Seconds()))
		if left >= l.TTL { // just renewed
			d.Schedule(l, now)
			continue
		}
		d.checkpoints.postpone(id, now.Add(d.retry()))
		checkpoints = append(checkpoints, Checkpoint{id, left})
	}
	return checkpoints
}

func seconds(n int64) time.Duration { return time.Duration(n) * time.Second }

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
