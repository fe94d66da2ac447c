package watch

import "math/bits"

// lagClasses is the number of lag classes. Each covers four times the lag of the one before it, and
// the last one covers everything from about a billion revisions.
const lagClasses = 16

// catchUpQueue holds the unsynced watchers that wait for a worker.
//
// Watchers are classified by how many revisions they lag. Each class has two lanes: one for watchers
// that read alone, and one for a shared scan. Workers serve the lanes round-robin. A watcher that
// starts a few revisions back therefore waits for one turn of each other lane, however many watchers
// those lanes hold. And a shared scan covers only a few times the history that any of its watchers
// needs.
//
// Hub.mu guards the queue.
type catchUpQueue struct {
	classes  [lagClasses]lagClass
	nextLane int // twice the index of a class, plus 1 for its scan
}

// lagClass holds watchers with a similar lag.
type lagClass struct {
	alone  fifo
	sparse []*Watcher // watchers that wait for the class's next shared scan

	scanBusy bool        // a worker is taking a turn of the scan, or the class is resting after a scan
	scan     *sharedScan // nil if none is in progress; owned by that worker
}

func (q *catchUpQueue) classOf(lag int64) *lagClass {
	return &q.classes[min(bits.Len64(uint64(max(lag, 0)))/2, lagClasses-1)]
}

// nextTurn returns the next lane that has work, or nil if there is none.
func (q *catchUpQueue) nextTurn() (class *lagClass, isScan bool) {
	for range 2 * lagClasses {
		class = &q.classes[q.nextLane/2]
		isScan = q.nextLane%2 == 1
		q.nextLane = (q.nextLane + 1) % (2 * lagClasses)
		if !isScan && !class.alone.empty() {
			return class, false
		}
		if isScan && !class.scanBusy && (class.scan != nil || len(class.sparse) > 0) {
			class.scanBusy = true
			return class, true
		}
	}
	return nil, false
}

// fifo is an unbounded queue, which holds each watcher at most once.
type fifo struct {
	items []*Watcher
	head  int
}

func (q *fifo) empty() bool { return q.head == len(q.items) }

func (q *fifo) push(w *Watcher) { q.items = append(q.items, w) }

func (q *fifo) pop() *Watcher {
	if q.empty() {
		return nil
	}
	w := q.items[q.head]
	q.items[q.head] = nil
	q.head++
	if q.empty() {
		q.items = q.items[:0]
		q.head = 0
	} else if q.head > 1024 && q.head*2 > len(q.items) {
		q.items = q.items[:copy(q.items, q.items[q.head:])]
		q.head = 0
	}
	return w
}
