package admission

import (
	"container/list"
	"slices"
	"time"
)

// MaxSmallRequestBytes is the size up to which requests use the small lane, so that they never wait
// behind large requests. A small request should call Admit only after it has fully arrived, so that
// a slow sender cannot occupy that lane.
const MaxSmallRequestBytes = 16 << 10

const (
	smallLane = iota
	largeLane
	blockingLane // see Request.MayBlock
	numLanes
)

// A lane is the part of a RequestBudget for one class of requests. Among the waiting callers, the
// one that holds the least memory is served next, and each caller's requests are served in order.
// RequestBudget.mu guards all lanes.
type lane struct {
	kind        int
	limit, used int64
	waiting     int
	queues      []*queue  // non-empty queues, most recently served last
	progressAt  time.Time // when a waiter was last admitted, or when the first one arrived
}

// queue holds the waiting requests of one caller.
type queue struct {
	account  *Account
	requests list.List
}

// fits reports whether the lane has space for a request. A caller that holds nothing may exceed the
// limit by half, so that it does not have to wait for a caller that filled the lane earlier.
func (l *lane) fits(r *Request) bool {
	limit := l.limit
	if r.account.admitted[l.kind] == 0 {
		limit += limit / 2
	}
	return l.used == 0 || l.used+r.size <= limit
}

func (l *lane) charge(a *Account, n int64) {
	l.used += n
	a.admitted[l.kind] += n
	a.bytes.Add(n)
}

func (l *lane) find(a *Account) int {
	return slices.IndexFunc(l.queues, func(q *queue) bool { return q.account == a })
}

func (l *lane) enqueue(r *Request) {
	l.waiting++
	if l.waiting == 1 {
		l.progressAt = time.Now()
	}
	i := l.find(r.account)
	if i < 0 {
		i = len(l.queues)
		l.queues = append(l.queues, &queue{account: r.account})
	}
	r.queueElement = l.queues[i].requests.PushBack(r)
}

func (l *lane) dequeue(r *Request) {
	l.waiting--
	i := l.find(r.account)
	q := l.queues[i]
	q.requests.Remove(r.queueElement)
	l.queues = slices.Delete(l.queues, i, i+1)
	if q.requests.Len() > 0 {
		l.queues = append(l.queues, q)
	}
}

// next returns the next request to admit. The lane must have a waiter.
func (l *lane) next() *Request {
	smallest := l.queues[0]
	for _, q := range l.queues[1:] {
		if q.account.admitted[l.kind] < smallest.account.admitted[l.kind] {
			smallest = q
		}
	}
	return smallest.requests.Front().Value.(*Request)
}

// admitWaiting admits waiters until the next one does not fit.
func (l *lane) admitWaiting() {
	for l.waiting > 0 {
		r := l.next()
		if !l.fits(r) {
			return
		}
		l.dequeue(r)
		l.progressAt = time.Now()
		r.admitLocked()
	}
}
