package rpc

import (
	"context"
	"sync"
	"time"

	"golang.org/x/net/http2"
)

// deadlines enforces the deadlines of a connection's calls. It uses one timer for all of them,
// because a timer and a context per call would add about a tenth to the cost of a Range.
type deadlines struct {
	mu    sync.Mutex
	first *call // head of an unordered list, linked through deadlineEntry
	timer *time.Timer
	due   time.Time // when the timer fires; zero if it is stopped
}

// deadlineEntry links a call into the list in deadlines. It is guarded by deadlines.mu.
type deadlineEntry struct {
	timed          bool // the call is in the list
	previous, next *call
}

// add registers a call so that it expires at its deadline.
func (d *deadlines) add(c *call) {
	d.mu.Lock()
	defer d.mu.Unlock()
	c.timed = true
	c.next = d.first
	if c.next != nil {
		c.next.previous = c
	}
	d.first = c
	if d.due.IsZero() || c.deadline.Before(d.due) {
		d.setTimer(c.deadline)
	}
}

func (d *deadlines) setTimer(due time.Time) {
	d.due = due
	wait := time.Until(due)
	if d.timer == nil {
		d.timer = time.AfterFunc(wait, d.check)
	} else {
		d.timer.Reset(wait)
	}
}

// remove unregisters a call. It may be called more than once. It returns false if the call has a
// deadline but was already removed, for example because the deadline passed.
func (d *deadlines) remove(c *call) bool {
	if c.deadline.IsZero() {
		return true
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	had := c.timed
	d.removeLocked(c)
	return had
}

func (d *deadlines) removeLocked(c *call) {
	if !c.timed {
		return
	}
	if c.previous == nil {
		d.first = c.next
	} else {
		c.previous.next = c.next
	}
	if c.next != nil {
		c.next.previous = c.previous
	}
	c.timed = false
	c.next = nil
	c.previous = nil
}

// pausePerCall is the minimum pause between two checks, per call scanned. It prevents many calls
// with different deadlines from keeping a CPU busy.
const pausePerCall = time.Microsecond

// check expires the calls whose deadlines have passed.
func (d *deadlines) check() {
	for _, c := range d.takeOverdue(time.Now()) {
		c.deadlineExceeded()
	}
}

func (d *deadlines) takeOverdue(now time.Time) (overdue []*call) {
	d.mu.Lock()
	defer d.mu.Unlock()
	calls := 0
	var due time.Time
	for c := d.first; c != nil; calls++ {
		next := c.next
		if !c.deadline.After(now) {
			d.removeLocked(c)
			overdue = append(overdue, c)
		} else if due.IsZero() || c.deadline.Before(due) {
			due = c.deadline
		}
		c = next
	}
	d.due = due
	if rest := now.Add(time.Duration(calls) * pausePerCall); !due.IsZero() && due.Before(rest) {
		due = rest
	}
	if !due.IsZero() {
		d.setTimer(due)
	}
	return overdue
}

// stop stops the timer after the connection has closed.
func (d *deadlines) stop() {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.timer != nil {
		d.timer.Stop()
	}
}

// deadlineGrace is how long a handler may keep running after the deadline before its stream is
// reset.
const deadlineGrace = 100 * time.Millisecond

// deadlineExceeded expires a call whose deadline has passed.
func (c *call) deadlineExceeded() {
	c.inbox.end(context.DeadlineExceeded)
	c.mu.Lock()
	c.expired = true
	running := c.running
	c.mu.Unlock()
	if !running { // the request is incomplete or waiting for admission
		c.body.admission.Load().cancel()
		c.out.end(context.DeadlineExceeded) //nolint:errcheck // end returns the error passed to it
		c.FlushSoon()
		return
	}
	c.cancelWork(context.DeadlineExceeded)
	time.AfterFunc(deadlineGrace, func() {
		c.mu.Lock()
		running := c.running
		c.mu.Unlock()
		if running {
			c.abandon()
			c.Reset(http2.ErrCodeCancel)
		}
	})
}
