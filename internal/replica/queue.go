package replica

import "sync"

// queue passes work to one goroutine, which takes all queued items at once. The queue itself is
// unbounded. DESIGN.md explains what bounds each use of it.
type queue[T any] struct {
	mu      sync.Mutex
	items   []T
	stopped bool          // no more items will be added
	aborted bool          // the queued items must be discarded
	wake    chan struct{} // wakes the receiver; capacity 1
}

func newQueue[T any]() *queue[T] { return &queue[T]{wake: make(chan struct{}, 1)} }

// put adds an item and wakes the receiver.
func (q *queue[T]) put(item T) {
	q.mu.Lock()
	q.items = append(q.items, item)
	q.mu.Unlock()
	q.signal()
}

// putWithoutWake adds an item that can wait until something else wakes the receiver.
func (q *queue[T]) putWithoutWake(item T) {
	q.mu.Lock()
	q.items = append(q.items, item)
	q.mu.Unlock()
}

func (q *queue[T]) signal() {
	select {
	case q.wake <- struct{}{}:
	default:
	}
}

// queueAction tells the receiver what to do after takeAll.
type queueAction int

const (
	keepRunning    queueAction = iota
	exitAfterItems             // process the returned items, then exit
	exitNow                    // exit immediately; no items were returned
)

// takeAll removes and returns all items. It clears buf and reuses its memory.
func (q *queue[T]) takeAll(buf []T) (items []T, action queueAction) {
	clear(buf)
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.aborted {
		return nil, exitNow
	}
	if q.stopped {
		action = exitAfterItems
	}
	items, q.items = q.items, buf[:0]
	return items, action
}

// takeAllIf is like takeAll, but takes nothing and returns false if the queue is stopped or any
// item fails the predicate.
func (q *queue[T]) takeAllIf(predicate func(T) bool, buf []T) (items []T, ok bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.stopped || q.aborted {
		return buf, false
	}
	for _, item := range q.items {
		if !predicate(item) {
			return buf, false
		}
	}
	clear(buf)
	items, q.items = q.items, buf[:0]
	return items, true
}

func (q *queue[T]) stop() {
	q.mu.Lock()
	q.stopped = true
	q.mu.Unlock()
	q.signal()
}

func (q *queue[T]) abort() {
	q.mu.Lock()
	q.aborted = true
	q.mu.Unlock()
	q.signal()
}

// drain removes and returns the remaining items, even if the queue was aborted.
func (q *queue[T]) drain() []T {
	q.mu.Lock()
	defer q.mu.Unlock()
	left := q.items
	q.items = nil
	return left
}
