package admission

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"kvd/internal/base/clock"
)

// Priority determines which requests are admitted under overload.
type Priority uint8

// The priorities. Most requests have the zero value.
const (
	PriorityNormal Priority = iota // writes, transactions, small ranges
	PriorityHigh                   // keeps the cluster and its clients working: revokes, membership, health
	PriorityLow                    // long-running requests: streamed ranges, hashes, snapshots
	NumPriorities                  // the number of priorities
)

// String returns the priority's label value in metrics.
func (p Priority) String() string {
	return [...]string{"ordinary", "first", "last"}[p]
}

// ErrTooManyRequests means that a request could not get an in-flight slot.
var ErrTooManyRequests = errors.New("too many requests")

// InflightLimiter limits the number of requests that run concurrently. Watch and lease keepalive
// streams do not count, because they have their own limits.
//
// All priorities share one counter of running requests, but each priority has its own limit for
// that counter. As load rises, low-priority requests are therefore blocked first, and the last
// slots remain for high-priority requests:
//
//	running requests, as a fraction of the configured limit
//	up to 1/4     all requests
//	up to 7/8     normal and high priority
//	up to 15/16   high priority, and callers within their fair share
//	up to 1       high priority only
//
// A caller's fair share is the priority's limit divided by the number of callers that hold a slot.
// Shares are enforced only under contention, so a single caller can use all slots of a priority.
// See sharedCounter.
//
// Every request passes through TryAcquire and Release, so these use only atomic operations. As a
// consequence, Release wakes no waiter. A request that cannot get a slot joins a fair queue for its
// priority, and only the request at the head of each queue polls for a free slot. A new request can
// overtake the waiters. The number of waiters is bounded, because each one occupies a goroutine.
//
// Invariant: apart from operations in progress, total equals the sum of running, and also the sum
// of Account.running over all accounts. Each successful acquisition must be matched by one Release
// with the same priority and account.
//
// All methods are safe for concurrent use.
type InflightLimiter struct {
	running [NumPriorities]atomic.Int64
	total   sharedCounter // sum of running
	limits  [NumPriorities]int64
	ceiling int64 // limit for callers within their fair share

	queues     [NumPriorities]*FairSemaphore
	waiting    [NumPriorities]atomic.Int64
	maxWaiting int64 // per priority
}

// slotPollInterval is how often the request at the head of a queue checks for a free slot.
const slotPollInterval = time.Millisecond

// NewInflightLimiter returns a limiter with the given total number of slots.
func NewInflightLimiter(limit int) *InflightLimiter {
	n := int64(limit)
	l := &InflightLimiter{
		limits:     [NumPriorities]int64{PriorityNormal: max(n*7/8, 1), PriorityHigh: max(n, 1), PriorityLow: max(n/4, 1)},
		ceiling:    n * 15 / 16,
		maxWaiting: max(n/16, 64),
	}
	for p := range l.queues {
		l.queues[p] = NewFairSemaphore(1)
	}
	return l
}

// TryAcquire acquires a slot if one is available to the caller. If it returns true, the caller must
// call Release.
func (l *InflightLimiter) TryAcquire(p Priority, a *Account) bool {
	if !l.total.acquire(&a.running, 1, l.limits[p], max(l.limits[p], l.ceiling)) {
		return false
	}
	l.running[p].Add(1)
	return true
}

// Release returns a slot.
func (l *InflightLimiter) Release(p Priority, a *Account) {
	l.running[p].Add(-1)
	l.total.release(&a.running, 1)
}

// Acquire is like TryAcquire, but waits until the deadline. It returns ErrTooManyRequests if the
// deadline passes or the queue is full. clientOf returns the request's key in the fair queue, and
// is called only if the request has to wait.
func (l *InflightLimiter) Acquire(
	ctx context.Context, p Priority, a *Account, deadline time.Time, clientOf func(context.Context) string,
) error {
	if l.TryAcquire(p, a) {
		return nil
	}
	defer l.waiting[p].Add(-1)
	if l.waiting[p].Add(1) > l.maxWaiting {
		return ErrTooManyRequests
	}
	ctx, cancel := context.WithDeadlineCause(ctx, deadline, ErrTooManyRequests)
	defer cancel()
	if err := l.queues[p].Acquire(ctx, clientOf(ctx)); err != nil {
		return err
	}
	defer l.queues[p].Release()
	defer BeginWait(ctx).End()
	for !l.TryAcquire(p, a) {
		if clock.Sleep(ctx, slotPollInterval) != nil {
			return context.Cause(ctx)
		}
	}
	return nil
}

// Limit returns the number of running requests up to which requests of priority p are admitted.
func (l *InflightLimiter) Limit(p Priority) int64 { return l.limits[p] }

// Total returns the number of running requests of all priorities.
func (l *InflightLimiter) Total() int64 { return l.total.used.Load() }

// Running returns the number of running requests of priority p.
func (l *InflightLimiter) Running(p Priority) int64 { return l.running[p].Load() }

// Waiting returns the number of requests of priority p that wait for a slot.
func (l *InflightLimiter) Waiting(p Priority) int64 { return l.waiting[p].Load() }
