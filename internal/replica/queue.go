package replica

import "sync"

// queue carries work to one goroutine, which takes everything that waits at once. It has
// no bound of its own: DESIGN.md says what bounds each queue.
type queue[T any] struct {
	mu      sync.Mutex
	items   []T
	stopped bool          // no more items will come
	aborted bool          // the waiting items are not wanted any more
	wake    chan struct{} // one signal at most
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

// next says how the receiver continues.
type next int

const (
	proceed next = iota
	finish       // do what was taken, then end
	quit         // end at once; nothing was taken
)

// takeAll returns all items, and reuses buf, whose contents are dropped.
func (q *queue[T]) takeAll(buf []T) (items []T, then next) {
	clear(buf)
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.aborted {
		return nil, quit
	}
	if q.stopped {
		then = finish
	}
	items, q.items = q.items, buf[:0]
	return items, then
}

// takeAllIf is takeAll if all waiting items are as the function says and the queue is not stopped. Otherwise it
// takes nothing.
func (q *queue[T]) takeAllIf(are func(T) bool, buf []T) (items []T, ok bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.stopped || q.aborted {
		return buf, false
	}
	for _, item := range q.items {
		if !are(item) {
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

// drain returns the items that will not be taken.
func (q *queue[T]) drain() []T {
	q.mu.Lock()
	defer q.mu.Unlock()
	left := q.items
	q.items = nil
	return left
}
