package admission

import (
	"cmp"
	"container/list"
	"context"
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// stalledAfter is how long a client must make no progress to count as stalled. It is generous
	// because a client that sends many requests at once interleaves their data.
	stalledAfter = 5 * time.Second
	// sweepInterval is how often a full budget checks for stalled clients.
	sweepInterval = 500 * time.Millisecond
	// minProgress is how much of an admitted request must arrive within stalledAfter.
	minProgress = 4 << 10
	// maxBlocked is how long a lane may go without admitting a request before its waiters are
	// aborted.
	maxBlocked = 10 * time.Second
)

// RequestLimits holds the limits of a RequestBudget, in bytes. Zero means unlimited, except that
// MaxBuffered is raised to Buffered if it is lower.
type RequestLimits struct {
	Admitted    int64  // admitted requests; callers that hold none may exceed it by half
	Buffered    int64  // data of unadmitted requests; beyond it, stalled requests are aborted
	MaxBuffered int64  // beyond it, unadmitted requests are aborted even if not stalled
	From        string // where the limits come from, for error messages
}

// RequestBudget limits the memory of requests, from their first byte until their response.
//
// A request is admitted with its full size as soon as that size is known, before most of its data
// has arrived. Counting only the received bytes would not work: clients interleave their requests,
// so the budget would fill up with partial requests, none of which could complete. Because an
// admitted request already has all the memory that it needs, requests cannot deadlock.
//
// A Request has these states:
//
//	Begin ─▶ arriving ──Admit, no space──▶ queued ──space is freed──┐
//	            │                            │                      ▼
//	            ├────────────────────────────┼──Admit, space──▶ receiving ──Complete──▶ running
//	            ▼                            ▼                      ▼
//	         aborted (Add or sweep)       aborted (Add or sweep)  aborted (sweep)
//
// A request that is already complete when it is admitted goes directly to running. Done moves a
// request from any state except aborted to done. An aborted request has already released its
// memory, and keeps its state so that Err can report it.
//
// Arriving and queued requests are "buffered": they are charged the bytes received so far. The
// transport stops reading queued requests, but data that is already in flight still arrives. If
// that exceeds the limits, the request that has made no progress for the longest time is aborted.
//
// Receiving and running requests are "admitted": they are charged their full size in one of three
// lanes. Separate lanes keep small requests from waiting behind large ones, and keep lock requests,
// which can wait indefinitely, from blocking either. A running request is never aborted.
//
// Invariants: a request is charged either as buffered or as admitted, never both. Its account is
// charged the same amount. A lane has waiters only while its next waiter does not fit.
//
// The budget has no goroutine; a timer runs sweep while requests wait or too much is buffered. mu
// guards the budget, its lanes and all its Requests. The callbacks onAdmit and onAbort run with mu
// held, possibly on another request's goroutine. All methods are safe for concurrent use.
type RequestBudget struct {
	limits   RequestLimits
	aborted  atomic.Int64
	buffered atomic.Int64 // written under mu
	common   Account

	mu    sync.Mutex
	lanes [numLanes]lane
	// Lists of *Request, ordered by the time of their last progress, oldest first.
	unadmitted, receiving list.List
	sweeping              bool // a sweep is scheduled
}

// NewRequestBudget returns a budget with the given limits.
func NewRequestBudget(l RequestLimits) *RequestBudget {
	l.Admitted = cmp.Or(l.Admitted, math.MaxInt64/4)
	l.Buffered = cmp.Or(l.Buffered, math.MaxInt64)
	l.MaxBuffered = max(l.MaxBuffered, l.Buffered)
	return &RequestBudget{limits: l, lanes: [numLanes]lane{
		{kind: smallLane, limit: l.Admitted / 4},
		{kind: largeLane, limit: l.Admitted - l.Admitted/4},
		{kind: blockingLane, limit: l.MaxBuffered / 6},
	}}
}

// Limits returns the limits.
func (b *RequestBudget) Limits() RequestLimits { return b.limits }

// Aborted returns the number of requests that were aborted for lack of memory.
func (b *RequestBudget) Aborted() int64 { return b.aborted.Load() }

// Congested reports whether the transport should stop reading from connections whose requests are
// waiting.
func (b *RequestBudget) Congested() bool { return b.buffered.Load() > b.limits.Buffered/4 }

// Used returns the bytes of all buffered and admitted requests.
func (b *RequestBudget) Used() int64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.usedLocked()
}

func (b *RequestBudget) usedLocked() int64 {
	return b.buffered.Load() + b.lanes[smallLane].used + b.lanes[largeLane].used + b.lanes[blockingLane].used
}

// Waiting returns the number of requests that are waiting for admission.
func (b *RequestBudget) Waiting() int64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	return int64(b.waitingLocked())
}

func (b *RequestBudget) waitingLocked() int {
	return b.lanes[smallLane].waiting + b.lanes[largeLane].waiting + b.lanes[blockingLane].waiting
}

// Request tracks the memory of one request in a RequestBudget.
type Request struct {
	budget  *RequestBudget
	account *Account
	onAbort func()

	// MayBlock means that the response may wait for other clients, as a lock request does. Such
	// requests use their own lane, of one sixth of MaxBuffered. It must be set before Admit.
	MayBlock bool

	// Guarded by budget.mu.
	state        state
	complete     bool
	buffered     int64
	size         int64 // as passed to Admit
	onAdmit      func()
	progress     int64         // bytes received since progressAt
	progressAt   time.Time     // time of the last progress
	listElement  *list.Element // in unadmitted or receiving
	queueElement *list.Element // in its lane's queue
}

type state uint8

const (
	arriving state = iota
	queued
	receiving
	running
	aborted
	done
)

// Begin starts to track a request. The caller must call Done. If the request is aborted to free
// memory, onAbort is called at most once, and never after Done. It must not block or call into the
// budget.
func (b *RequestBudget) Begin(account *Account, onAbort func()) *Request {
	return &Request{budget: b, account: cmp.Or(account, &b.common), onAbort: onAbort}
}

// Add counts bytes that have arrived or, if n is negative, that have been consumed. If just one
// request is buffered, it is never aborted, because the message size limit already bounds its
// memory.
func (r *Request) Add(n int) {
	b := r.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	switch r.state {
	case arriving, queued:
		r.bufferLocked(int64(n))
		r.recordProgressLocked(&b.unadmitted)
		for b.buffered.Load() > b.limits.MaxBuffered && b.unadmitted.Len() > 1 {
			b.unadmitted.Front().Value.(*Request).abortLocked()
		}
		b.sweepSoonLocked()
	case receiving:
		r.progress += int64(n)
		if r.progress >= minProgress {
			r.recordProgressLocked(&b.receiving)
		}
	}
}

// Admit tries to admit the request with its full size, and reports whether it succeeded. Otherwise
// the request waits until onAdmit or onAbort is called. Like onAbort, onAdmit must not block or
// call into the budget. Admit may be called only once.
func (r *Request) Admit(size int, onAdmit func()) bool {
	b := r.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	if r.state != arriving {
		return false
	}
	r.size = int64(size)
	l := r.lane()
	if l.waiting == 0 && l.fits(r) {
		r.admitLocked()
		return true
	}
	r.state = queued
	l.enqueue(r)
	l.admitWaiting()
	r.onAdmit = onAdmit
	b.sweepSoonLocked()
	return r.state != queued
}

// Wait is the blocking form of Admit. It returns the cause of the context's cancellation, or the
// result of Err.
func (r *Request) Wait(ctx context.Context, size int) error {
	decided := make(chan struct{}, 2)
	decide := func() { decided <- struct{}{} }
	r.budget.mu.Lock()
	onAbort := r.onAbort
	r.onAbort = func() {
		onAbort()
		decide()
	}
	r.budget.mu.Unlock()
	if !r.Admit(size, decide) && r.Err() == nil {
		select {
		case <-decided:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return r.Err()
}

// Complete records that the whole request has arrived. A request that is both complete and admitted
// is never aborted.
func (r *Request) Complete() {
	r.budget.mu.Lock()
	defer r.budget.mu.Unlock()
	r.complete = true
	if r.state == receiving {
		r.unlistLocked()
		r.state = running
	}
}

// Done releases the request's memory after it has been served or abandoned. It may be called more
// than once.
func (r *Request) Done() {
	r.budget.mu.Lock()
	defer r.budget.mu.Unlock()
	if r.state != aborted {
		r.leaveLocked(done)
	}
}

// Err returns the reason why the request was aborted, or nil if it was not.
func (r *Request) Err() error {
	r.budget.mu.Lock()
	defer r.budget.mu.Unlock()
	if r.state != aborted {
		return nil
	}
	l := r.budget.limits
	return fmt.Errorf("the memory for requests is exhausted (limits: %d bytes admitted and %d bytes buffered; "+
		"%s), and this request has been stalled the longest; it was not executed: retry it, "+
		"and send fewer requests at once (%d bytes are in use)",
		l.Admitted, l.MaxBuffered, l.From, r.budget.usedLocked())
}

func (r *Request) lane() *lane {
	switch {
	case r.MayBlock:
		return &r.budget.lanes[blockingLane]
	case r.size <= MaxSmallRequestBytes:
		return &r.budget.lanes[smallLane]
	}
	return &r.budget.lanes[largeLane]
}

func (r *Request) bufferLocked(n int64) {
	r.buffered += n
	r.budget.buffered.Add(n)
	r.account.bytes.Add(n)
}

// recordProgressLocked records progress. The request must be in the given list or in none.
func (r *Request) recordProgressLocked(in *list.List) {
	r.progress = 0
	r.progressAt = time.Now()
	if r.listElement == nil {
		r.listElement = in.PushBack(r)
	} else {
		in.MoveToBack(r.listElement)
	}
}

func (r *Request) unlistLocked() {
	if r.listElement == nil {
		return
	}
	if r.state == receiving {
		r.budget.receiving.Remove(r.listElement)
	} else {
		r.budget.unadmitted.Remove(r.listElement)
	}
	r.listElement = nil
}

func (r *Request) admitLocked() {
	r.unlistLocked()
	r.bufferLocked(-r.buffered)
	r.lane().charge(r.account, r.size)
	r.state = running
	if !r.complete {
		r.state = receiving
		r.recordProgressLocked(&r.budget.receiving)
	}
	if r.onAdmit != nil {
		r.onAdmit()
	}
}

func (r *Request) abortLocked() {
	r.leaveLocked(aborted)
	r.budget.aborted.Add(1)
	r.onAbort()
}

func (r *Request) leaveLocked(next state) {
	r.unlistLocked()
	r.bufferLocked(-r.buffered)
	l := r.lane()
	switch r.state {
	case queued:
		l.dequeue(r)
	case receiving, running:
		l.charge(r.account, -r.size)
	}
	r.state = next
	l.admitWaiting()
}

func (b *RequestBudget) sweepSoonLocked() {
	if !b.sweeping && (b.buffered.Load() > b.limits.Buffered || b.waitingLocked() > 0) {
		b.sweeping = true
		time.AfterFunc(sweepInterval, b.sweep)
	}
}

// sweep aborts stalled requests whose memory other requests need. It also aborts the waiters of any
// lane that has been blocked for maxBlocked.
func (b *RequestBudget) sweep() {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, r := range stalledRequests(&b.receiving) {
		if r.lane().waiting > 0 {
			r.abortLocked()
		}
	}
	for _, r := range stalledRequests(&b.unadmitted) {
		if r.state == arriving && b.buffered.Load() > b.limits.Buffered && b.unadmitted.Len() > 1 {
			r.abortLocked()
		}
	}
	for i := range b.lanes {
		for l := &b.lanes[i]; l.waiting > 0 && time.Since(l.progressAt) >= maxBlocked; {
			l.next().abortLocked()
		}
	}
	b.sweeping = false
	b.sweepSoonLocked()
}

func stalledRequests(in *list.List) (all []*Request) {
	for e := in.Front(); e != nil && time.Since(e.Value.(*Request).progressAt) >= stalledAfter; e = e.Next() {
		all = append(all, e.Value.(*Request))
	}
	return all
}
