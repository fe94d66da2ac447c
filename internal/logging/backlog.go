package logging

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// backlogBytes is the maximum total size of the queued lines.
	backlogBytes = 1 << 20
	// auditBacklogBytes replaces backlogBytes if the log has audit records. New requests wait above
	// backlogBytes, and the rest is for the records of the requests that are running by then.
	auditBacklogBytes = 16 << 20
	// drainTimeout is how long requests wait for a congested output. It is less than the usual timeouts of clients.
	drainTimeout = 2 * time.Second
	// writeTimeout is how long a caller waits for queue space before the output counts as stalled.
	// The wait is long enough that a file loses no lines in a burst. A pipe without a reader
	// delays callers only once, because they do not wait for a stalled output.
	writeTimeout = 20 * time.Millisecond
	// closeTimeout is how long shutdown waits for the queue to drain.
	closeTimeout = 2 * time.Second
)

// errNotFlushed means that an output did not accept all queued lines.
var errNotFlushed = errors.New("the logs were not fully written")

// backlog is a bounded queue of lines for an output that may stall, such as an unread pipe, a
// stopped journal or a hung disk. Only its own goroutine writes to the output.
//
// When the queue is full, a caller waits up to writeTimeout. If that expires, the backlog is
// stalled: lines that do not fit are dropped and counted without waiting, until the queue is half
// empty. The number of dropped lines is logged when the output recovers.
//
// A member can produce audit records faster than the journal stores them, and logs them on
// goroutines that must not block. A queue that is larger than backlogBytes is therefore congested
// above that size, and the member delays new requests (see awaitDrain). If it stays congested for
// drainTimeout, requests stop waiting until the output accepts a line, so a dead output causes no outage.
type backlog struct {
	capacity   int // in bytes
	out        func(line []byte) error
	reportLost func(lines uint64) // logs the number of dropped lines

	mu       sync.Mutex
	work     sync.Cond // signaled when a task is queued and on close
	waiting  []task
	bytes    int           // size of the queued lines and the one being written
	freed    chan struct{} // closed and replaced when space becomes available
	stalled  bool          // callers drop lines instead of waiting; cleared when the queue is half empty
	closing  bool
	lost     uint64 // lines dropped since the last report
	dropped  uint64 // lines dropped in total
	lastDrop time.Time
	finished chan struct{}

	congested atomic.Bool   // requests should wait; written under mu
	drained   chan struct{} // not nil while bytes exceeds backlogBytes; closed when that ends
}

// task is either a line to write or a function to run between lines.
type task struct {
	line []byte
	do   func()
}

func newBacklog(capacity int, out func(line []byte) error, reportLost func(lines uint64)) *backlog {
	b := &backlog{capacity: capacity, out: out, reportLost: reportLost, freed: make(chan struct{}), finished: make(chan struct{})}
	b.work.L = &b.mu
	go b.run()
	return b
}

// Write implements io.Writer. It copies line and never fails.
func (b *backlog) Write(line []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.awaitSpaceLocked(len(line)) {
		b.dropLocked()
		return len(line), nil
	}
	b.waiting = append(b.waiting, task{line: bytes.Clone(line)})
	b.bytes += len(line)
	if b.drained == nil && b.bytes > backlogBytes {
		b.drained = make(chan struct{})
		b.congested.Store(true)
	}
	b.work.Signal()
	return len(line), nil
}

func (b *backlog) dropLocked() {
	b.lost++
	b.dropped++
	b.lastDrop = time.Now()
}

// awaitDrain waits until the queue is not congested, for at most drainTimeout.
func (b *backlog) awaitDrain(ctx context.Context) error {
	b.mu.Lock()
	drained, congested := b.drained, b.congested.Load()
	b.mu.Unlock()
	if !congested {
		return nil
	}
	limit := time.NewTimer(drainTimeout)
	defer limit.Stop()
	select {
	case <-drained:
	case <-ctx.Done():
		return ctx.Err()
	case <-limit.C:
		b.mu.Lock()
		defer b.mu.Unlock()
		if b.drained == drained {
			b.congested.Store(false)
		}
	}
	return nil
}

// awaitSpaceLocked reports whether n more bytes fit, after waiting up to writeTimeout. An empty queue
// accepts a line of any size.
func (b *backlog) awaitSpaceLocked(n int) bool {
	full := func() bool { return b.bytes > 0 && b.bytes+n > b.capacity }
	if b.closing {
		return false
	}
	if !full() || b.stalled {
		return !full()
	}
	limit := time.NewTimer(writeTimeout)
	defer limit.Stop()
	for full() && !b.stalled {
		freed := b.freed
		b.mu.Unlock()
		select {
		case <-freed:
			b.mu.Lock()
		case <-limit.C:
			b.mu.Lock()
			b.stalled = full()
		}
	}
	return !full() && !b.closing
}

// runAfter schedules do to run after the currently queued lines are written.
func (b *backlog) runAfter(do func()) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.closing {
		b.waiting = append(b.waiting, task{do: do})
		b.work.Signal()
	}
}

func (b *backlog) run() {
	defer close(b.finished)
	for {
		next, ok := b.next()
		if !ok {
			return
		}
		if next.do != nil {
			next.do()
			continue
		}
		err := b.out(next.line)
		if lost := b.wrote(len(next.line), err); lost > 0 {
			b.reportLost(lost)
		}
	}
}

// next waits for the next task. It returns false once the backlog is closed and empty.
func (b *backlog) next() (next task, ok bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for len(b.waiting) == 0 {
		if b.closing {
			return task{}, false
		}
		b.work.Wait()
	}
	next = b.waiting[0]
	b.waiting[0] = task{}
	b.waiting = b.waiting[1:]
	return next, true
}

// wrote releases the space of a written line. It returns the number of dropped lines if they should
// be reported now.
func (b *backlog) wrote(n int, err error) (lost uint64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.bytes -= n
	if err != nil {
		b.dropLocked()
	}
	switch {
	case b.drained == nil:
	case b.bytes <= backlogBytes:
		b.congested.Store(false)
		close(b.drained)
		b.drained = nil
	case err == nil:
		b.congested.Store(true)
	}
	if !b.stalled || b.bytes < b.capacity/2 {
		b.stalled = false
		close(b.freed)
		b.freed = make(chan struct{})
	}
	if err != nil || b.stalled || b.closing {
		return 0
	}
	lost, b.lost = b.lost, 0
	return lost
}

// count returns the total number of dropped lines.
func (b *backlog) count() uint64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.dropped
}

// lastDropped returns when a line was last dropped, or the zero time.
func (b *backlog) lastDropped() time.Time {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.lastDrop
}

// close stops accepting lines and waits up to the given time for the queue to drain. If it returns
// an error, the goroutine may still be writing to the output.
func (b *backlog) close(within time.Duration) error {
	b.mu.Lock()
	b.closing = true
	b.work.Signal()
	b.mu.Unlock()
	limit := time.NewTimer(within)
	defer limit.Stop()
	select {
	case <-b.finished:
		return nil
	case <-limit.C:
		return fmt.Errorf("%w: the output was blocked for %v", errNotFlushed, within)
	}
}
