// Package admission implements admission control. It limits the concurrency and the memory that
// clients can demand of a process, and shares both fairly among callers.
//
//   - InflightLimiter limits the number of running requests.
//   - RequestBudget, RangeBudget and ResponseBudget limit the memory of incoming requests, of
//     responses that are being built, and of responses that wait to be sent.
//   - FairSemaphore and Processors limit expensive work.
//   - RateLimiter limits a caller's write rate.
//
// The package only counts and decides, and is independent of the protocol. The transports apply
// backpressure, abort requests and close connections, and package api estimates the cost of
// requests. DESIGN.md describes how the parts fit together.
package admission

import (
	"context"
	"sync/atomic"
	"time"
)

// Memory holds the budgets that all transports of a process share.
type Memory struct {
	Requests  *RequestBudget
	Responses *ResponseBudget
}

// Complete replaces nil budgets with unlimited ones.
func (m Memory) Complete() Memory {
	if m.Requests == nil {
		m.Requests = NewRequestBudget(RequestLimits{})
	}
	if m.Responses == nil {
		m.Responses = NewResponseBudget(ResponseLimits{})
	}
	return m
}

// MaxUncountedBytes is the size up to which a message is not charged to a budget. The limit on open
// requests bounds the memory of such messages.
const MaxUncountedBytes = 2 << 10

// An Account tracks the slots and memory that one caller holds, so that a full budget can be shared
// fairly. The zero value is ready to use. RequestBudget and ResponseBudget accept a nil Account,
// and charge a common account instead.
type Account struct {
	bytes    atomic.Int64    // in RequestBudget and ResponseBudget
	admitted [numLanes]int64 // guarded by RequestBudget.mu
	unsent   int64           // guarded by ResponseBudget.mu
	running  atomic.Int64    // slots in InflightLimiter
	ranges   atomic.Int64    // bytes in RangeBudget
}

// Idle reports whether the caller holds no slot and no memory.
func (a *Account) Idle() bool { return a.running.Load()|a.bytes.Load()|a.ranges.Load() == 0 }

// Bytes returns the memory of the caller's requests and unsent responses.
func (a *Account) Bytes() int64 { return a.bytes.Load() }

// sharedCounter divides a limited amount among callers. Without contention, one caller may take all
// of it. Contention begins when a caller is within its equal share, but the total has reached the
// limit. That caller may exceed the limit, up to a ceiling. For the next ContentionWindow, no
// caller may grow beyond its equal share.
//
// The zero value is ready to use. No method blocks or takes a lock.
type sharedCounter struct {
	used        atomic.Int64
	holders     atomic.Int64
	contendedAt atomic.Pointer[time.Time] // when a caller within its share last found the limit reached
}

// ContentionWindow is how long fair shares are enforced after contention has been observed.
const ContentionWindow = time.Second

// acquire adds n to the amount that a caller holds, and reports whether that is allowed. Callers
// within their share may exceed limit, up to ceiling.
func (s *sharedCounter) acquire(held *atomic.Int64, n, limit, ceiling int64) bool {
	total := s.used.Add(n)
	own := held.Add(n)
	if own == n {
		s.holders.Add(1)
	}
	if total <= limit/2 || s.allows(total, own, limit, ceiling) {
		return true
	}
	s.release(held, n)
	return false
}

func (s *sharedCounter) allows(total, own, limit, ceiling int64) bool {
	if own > limit/max(s.holders.Load(), 1) {
		at := s.contendedAt.Load()
		return total <= limit && (at == nil || time.Since(*at) >= ContentionWindow)
	}
	if total > limit {
		s.contendedAt.Store(new(time.Now()))
	}
	return total <= ceiling
}

func (s *sharedCounter) release(held *atomic.Int64, n int64) {
	s.used.Add(-n)
	if held.Add(-n) == 0 {
		s.holders.Add(-1)
	}
}

// WithinShare applies the fair-share rule for resources that are held indefinitely, such as
// watchers and leases. It reports whether a caller may take one more unit. The held argument counts
// the caller's units, and total counts the units of all callers. Both numbers include the new unit.
// A bound of 0 means unlimited.
//
// Up to the bound, every request is admitted, so a single caller can use all of it. Such resources
// cannot be reclaimed, so there is a reserve of one quarter beyond the bound. A caller may use the
// reserve only while it holds no more than what remains of the reserve.
func WithinShare(held, total, bound int64) bool {
	return bound == 0 || total <= bound || held <= bound+bound/4-total
}

// WaitDeadline returns when a request should stop waiting for admission: after maxWait, or shortly
// before its own deadline. The client then learns that the request was not executed, whereas a
// timeout would leave the outcome unknown.
func WaitDeadline(ctx context.Context, maxWait time.Duration) time.Time {
	if deadline, ok := ctx.Deadline(); ok {
		maxWait = min(maxWait, time.Until(deadline)/10*9)
	}
	return time.Now().Add(maxWait)
}

// WaitTimeKey is the context key of a *time.Duration that accumulates the time that a request has waited.
// Only the goroutine that serves the request may access the value.
type WaitTimeKey struct{}

// A Wait measures one period during which a request is blocked.
type Wait struct {
	total  *time.Duration // nil if the context does not accumulate wait time
	before time.Duration
	began  time.Time
}

// BeginWait starts to measure a wait of the request of ctx. Waits may be nested; the time is counted only once.
func BeginWait(ctx context.Context) Wait {
	total, ok := ctx.Value(WaitTimeKey{}).(*time.Duration)
	if !ok {
		return Wait{}
	}
	return Wait{total, *total, time.Now()}
}

// End adds the time since BeginWait to the request's wait time.
func (w Wait) End() {
	if w.total != nil {
		*w.total = w.before + time.Since(w.began)
	}
}
