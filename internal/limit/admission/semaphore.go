package admission

import (
	"context"
	"errors"
	"math"
	"slices"
	"sync"
	"time"
)

// ErrQueueFull means that the queue of a FairSemaphore had no space for a request, or that the request lost its
// place to a client with fewer waiters.
var ErrQueueFull = errors.New("too many requests are waiting")

// FairSemaphore limits how many expensive requests run concurrently.
//
// Waiters are queued per client, and the clients are served round-robin. A client with 500 waiters therefore
// delays another client by at most one of them, whereas a single queue would let it delay the other by all 500.
// A client may label its requests with user names (see AcquireAs), which are served round-robin within the
// client. Requests with the same client and user are served first in, first out.
//
// The number of waiters may be bounded. When the queue is full, a new request evicts a waiter of the client or
// user that has the most, so a flood from one source cannot lock out the others. See evictLocked.
//
// Invariants: free is 0 while a request waits, because Release hands its slot directly to the next waiter.
// order lists exactly the keys of queues, and no queue is empty.
//
// All methods are safe for concurrent use.
type FairSemaphore struct {
	maxWaiters int

	mu      sync.Mutex
	free    int                 // unused slots
	waiters int                 // total length of the queues
	queues  map[string][]waiter // by client; the first waiter is served next
	order   []string            // the clients that have waiters; the first is served next
}

// A waiter is a queued request. When another goroutine removes it from its queue, it receives one value on
// granted: true if it now holds a slot, false if it was evicted.
type waiter struct {
	user    string
	granted chan bool
}

// NewFairSemaphore returns a semaphore with an unbounded queue. The caller must bound the number of waiters,
// for example with the in-flight limiter.
func NewFairSemaphore(slots int) *FairSemaphore { return NewBoundedFairSemaphore(slots, math.MaxInt) }

// NewBoundedFairSemaphore returns a semaphore on which at most maxWaiters requests wait.
func NewBoundedFairSemaphore(slots, maxWaiters int) *FairSemaphore {
	return &FairSemaphore{free: slots, maxWaiters: maxWaiters, queues: map[string][]waiter{}}
}

// Acquire waits for a slot. If it returns nil, the caller must call Release. The error is ErrQueueFull or the
// cause of the context's cancellation.
func (s *FairSemaphore) Acquire(ctx context.Context, client string) error {
	return s.AcquireAs(ctx, client, "")
}

// AcquireAs is like Acquire, but also shares the client's slots fairly among the users of that client.
func (s *FairSemaphore) AcquireAs(ctx context.Context, client, user string) error {
	s.mu.Lock()
	if s.free > 0 {
		s.free--
		s.mu.Unlock()
		return nil
	}
	if s.waiters >= s.maxWaiters && !s.evictLocked(client, user) {
		s.mu.Unlock()
		return ErrQueueFull
	}
	w := s.enqueueLocked(client, user, len(s.queues[client]))
	s.mu.Unlock()
	return s.wait(ctx, client, w)
}

// Yield lets each other waiting client run once, and then reacquires the caller's slot. The caller
// goes to the front of its client's queue. Otherwise the client's other requests would start in the
// meantime, and each of them would hold memory too. If Yield returns an error, the caller no longer
// holds a slot.
func (s *FairSemaphore) Yield(ctx context.Context, client string) error {
	s.mu.Lock()
	if s.waiters == 0 {
		s.mu.Unlock()
		return nil
	}
	w := s.enqueueLocked(client, "", 0)
	s.releaseLocked()
	s.mu.Unlock()
	return s.wait(ctx, client, w)
}

// Release frees a slot, or passes it to the next waiter.
func (s *FairSemaphore) Release() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.releaseLocked()
}

// Waiters returns the number of queued requests.
func (s *FairSemaphore) Waiters() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return int64(s.waiters)
}

func (s *FairSemaphore) wait(ctx context.Context, client string, w waiter) error {
	defer BeginWait(ctx).End()
	select {
	case granted := <-w.granted:
		if !granted {
			return ErrQueueFull
		}
		return nil
	case <-ctx.Done():
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if at := slices.Index(s.queues[client], w); at >= 0 {
		s.removeLocked(client, at)
	} else if <-w.granted { // The slot was granted just as the context was canceled.
		s.releaseLocked()
	}
	return context.Cause(ctx)
}

func (s *FairSemaphore) enqueueLocked(client, user string, at int) waiter {
	w := waiter{user, make(chan bool, 1)}
	if len(s.queues[client]) == 0 {
		s.order = append(s.order, client)
	}
	s.queues[client] = slices.Insert(s.queues[client], at, w)
	s.waiters++
	return w
}

func (s *FairSemaphore) removeLocked(client string, at int) waiter {
	w := s.queues[client][at]
	s.queues[client] = slices.Delete(s.queues[client], at, at+1)
	s.waiters--
	if len(s.queues[client]) == 0 {
		delete(s.queues, client)
		s.order = slices.DeleteFunc(s.order, func(c string) bool { return c == client })
	}
	return w
}

// releaseLocked passes a slot to the next waiter. That waiter's client moves behind the other clients, and the
// remaining waiters of its user move behind the client's other users.
func (s *FairSemaphore) releaseLocked() {
	if s.waiters == 0 {
		s.free++
		return
	}
	client := s.order[0]
	s.order = append(s.order[1:], client)
	next := s.removeLocked(client, 0)
	rank := func(w waiter) int {
		if w.user == next.user {
			return 1
		}
		return 0
	}
	byRank := func(a, b waiter) int { return rank(a) - rank(b) }
	if queue := s.queues[client]; !slices.IsSortedFunc(queue, byRank) {
		slices.SortStableFunc(queue, byRank)
	}
	next.granted <- true
}

// evictLocked tries to make space in a full queue for a request of the given client and user.
//
// It evicts a waiter of the client with the longest queue, provided that this client has at least
// two more waiters than the new request's client. Otherwise it applies the same rule to the users
// of the new request's client. In both cases the victim is the last waiter of the chosen client's
// user with the most waiters.
func (s *FairSemaphore) evictLocked(client, user string) bool {
	longest := client
	for _, other := range s.order {
		if len(s.queues[other]) > max(len(s.queues[longest]), len(s.queues[client])+1) {
			longest = other
		}
	}
	perUser := map[string]int{}
	for _, w := range s.queues[longest] {
		perUser[w.user]++
	}
	victim, victimCount := -1, 0
	for i, w := range s.queues[longest] {
		if perUser[w.user] >= victimCount {
			victim, victimCount = i, perUser[w.user]
		}
	}
	if longest == client && victimCount <= perUser[user]+1 {
		return false
	}
	s.removeLocked(longest, victim).granted <- false
	return true
}

// maxProcessorWait is how long work waits for a processor before it proceeds without one. The wait
// is limited because some work, such as a sort, cannot be interrupted, and a login must not wait
// until that work is done.
const maxProcessorWait = time.Second

// Processors is a semaphore that all kinds of expensive work share, so that together they leave one
// processor for short requests. Each kind first passes its own fair queue. It then acquires a
// processor here, in FIFO order, for a few milliseconds of work. A nil Processors imposes no limit.
type Processors chan struct{}

// NewProcessors returns a semaphore for n-1 processors, but at least one.
func NewProcessors(n int) Processors { return make(Processors, max(n-1, 1)) }

// Busy reports whether all processors are in use.
func (p Processors) Busy() bool { return len(p) == cap(p) }

// Acquire waits for a processor and returns the function that releases it. It returns without a
// processor if ctx is canceled or maxProcessorWait passes.
func (p Processors) Acquire(ctx context.Context) (release func()) {
	if p != nil {
		select {
		case p <- struct{}{}:
			return func() { <-p }
		case <-ctx.Done():
		case <-time.After(maxProcessorWait):
		}
	}
	return func() {}
}
