package kernel

import (
	"time"

	"golang.org/x/sys/unix"
)

// This file replaces the Go runtime's network poller, and has the same edge-triggered behavior.

// A direction is reading or writing.
type direction int

const (
	reading direction = iota
	writing
)

// The results that package internal/poll expects.
const (
	pollReady = iota
	pollClosing
	pollTimeout
)

// readiness is embedded in each file that can be polled.
type readiness struct{ poller *poller }

func (r *readiness) watch(p *poller) { r.poller = p }

// notify reports that an operation may no longer return EAGAIN.
func (r *readiness) notify(d direction) {
	if r.poller != nil {
		r.poller.waiters[d].ready = true
		r.poller.waiters[d].wake()
	}
}

// A poller belongs to one descriptor.
type poller struct {
	waiters [2]waiter // by direction
	closing bool
}

// A waiter is the state of one direction, in which at most one goroutine waits.
type waiter struct {
	ready    bool
	deadline time.Time
	woken    chan struct{}
	timer    *time.Timer
}

func (w *waiter) wake() {
	select {
	case w.woken <- struct{}{}:
	default:
	}
}

// sleep returns after wake, or at the deadline.
func (w *waiter) sleep() {
	if w.deadline.IsZero() {
		<-w.woken
		return
	}
	if w.timer == nil {
		w.timer = time.NewTimer(0)
	}
	w.timer.Reset(time.Until(w.deadline))
	select {
	case <-w.woken:
	case <-w.timer.C:
	}
}

func (p *poller) state(w *waiter) int {
	switch {
	case p.closing:
		return pollClosing
	case !w.deadline.IsZero() && !time.Now().Before(w.deadline):
		return pollTimeout
	}
	return pollReady
}

// waiter returns the waiter for the mode 'r' or 'w'.
func (p *poller) waiter(mode int) *waiter {
	if mode == 'r' {
		return &p.waiters[reading]
	}
	return &p.waiters[writing]
}

// PollOpen implements runtime_pollOpen.
func (p *Process) PollOpen(fd uintptr) (id uintptr, errno int) {
	file, ok := p.description(int(fd)).file.(interface{ watch(*poller) })
	if !ok {
		return 0, int(unix.EPERM) // as epoll does for a regular file
	}
	opened := &poller{}
	for i := range opened.waiters {
		opened.waiters[i].woken = make(chan struct{}, 1)
	}
	file.watch(opened)
	id = uintptr(p.host.kernel.newID())
	p.pollers[id] = opened
	return id, 0
}

// PollClose implements runtime_pollClose.
func (p *Process) PollClose(id uintptr) { delete(p.pollers, id) }

// PollUnblock implements runtime_pollUnblock.
func (p *Process) PollUnblock(id uintptr) {
	closed := p.pollers[id]
	closed.closing = true
	closed.waiters[reading].wake()
	closed.waiters[writing].wake()
}

// PollReset implements runtime_pollReset.
func (p *Process) PollReset(id uintptr, mode int) int {
	w := p.pollers[id].waiter(mode)
	w.ready = false
	return p.pollers[id].state(w)
}

// PollWait implements runtime_pollWait.
func (p *Process) PollWait(id uintptr, mode int) int {
	polled := p.pollers[id]
	w := polled.waiter(mode)
	for polled.state(w) == pollReady && !w.ready {
		w.sleep()
	}
	w.ready = false
	return polled.state(w)
}

// PollSetDeadline implements runtime_pollSetDeadline. A timeout of 0 removes the deadline.
func (p *Process) PollSetDeadline(id uintptr, timeout int64, mode int) {
	var deadline time.Time
	if timeout != 0 {
		deadline = time.Now().Add(time.Duration(timeout))
	}
	for _, each := range [...]int{'r', 'w'} {
		if mode == each || mode == 'r'+'w' {
			w := p.pollers[id].waiter(each)
			w.deadline = deadline
			w.wake()
		}
	}
}
