package logging

import (
	"bytes"
	"errors"
	"fmt"
	"sync"
	"time"
)

const (
	// backlogBytes is how much of the log may wait to be written.
	backlogBytes = 1 << 20
	// writeTimeout is how long a goroutine that logs waits for room, once. A file keeps
	// up with any burst this way; a pipe that is not read blocks no caller.
	writeTimeout = 20 * time.Millisecond
	// closeTimeout is how long the end of a process waits for its log to be written.
	closeTimeout = 2 * time.Second
)

// errNotTaken says that an output did not take the log.
var errNotTaken = errors.New("the log was not taken to its end")

// backlog queues lines for an output that may stall: a pipe that is not read, a
// journal that has stopped, a disk that hangs. Its goroutine alone writes. Lines that
// find no room are dropped and counted, and the log says so when it goes on.
type backlog struct {
	out        func(line []byte) error
	reportLost func(lines uint64) // logs that so many lines are missing

	mu       sync.Mutex
	work     sync.Cond // something waits, or it is closing
	waiting  []task
	bytes    int           // of the lines that wait, and of the one that is being written
	freed    chan struct{} // closed and replaced when there is room again
	stalled  bool          // no caller waits for room until half of it is free
	closing  bool
	lost     uint64 // since the log last said so
	dropped  uint64 // in all
	finished chan struct{}
}

// task is a line to write, or something to do between two lines.
type task struct {
	line []byte
	do   func()
}

func newBacklog(out func(line []byte) error, reportLost func(lines uint64)) *backlog {
	b := &backlog{out: out, reportLost: reportLost, freed: make(chan struct{}), finished: make(chan struct{})}
	b.work.L = &b.mu
	go b.run()
	return b
}

// Write implements io.Writer. It keeps a copy, and never fails.
func (b *backlog) Write(line []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.roomLocked(len(line)) {
		b.lost++
		b.dropped++
		return len(line), nil
	}
	b.waiting = append(b.waiting, task{line: bytes.Clone(line)})
	b.bytes += len(line)
	b.work.Signal()
	return len(line), nil
}

// roomLocked finds room for n more bytes, and waits a moment for it. A line that is
// larger than all of it has room alone.
func (b *backlog) roomLocked(n int) bool {
	full := func() bool { return b.bytes > 0 && b.bytes+n > backlogBytes }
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

// runAfter calls do when all lines that wait are written.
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

// next waits for the next task; there is none once the backlog is closed and empty.
func (b *backlog) next() (next task, ok bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for len(b.waiting) == 0 {
		if b.closing {
			return task{}, false
		}
		b.work.Wait()
	}
	next, b.waiting[0] = b.waiting[0], task{}
	b.waiting = b.waiting[1:]
	return next, true
}

// wrote makes room, and returns how many lines are missing if it is time to report them.
func (b *backlog) wrote(n int, err error) (lost uint64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.bytes -= n
	if err != nil {
		b.lost++
		b.dropped++
	}
	if !b.stalled || b.bytes < backlogBytes/2 {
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

// count returns how many lines were dropped in all.
func (b *backlog) count() uint64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.dropped
}

// close takes no more lines, and waits until those in the queue are written, at most for
// the time given. After an error the goroutine still writes to the output.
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
		return fmt.Errorf("%w: nobody has read it for %v", errNotTaken, within)
	}
}
