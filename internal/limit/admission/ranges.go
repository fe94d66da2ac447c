package admission

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// budgetStep is the granularity at which a read reserves memory. Smaller responses reserve
	// nothing, because the in-flight limiter bounds their number.
	budgetStep = 64 << 10
	// maxReservationTime is the longest time that a finished response stays charged, so that a
	// buffer that is never freed cannot shrink the budget permanently.
	maxReservationTime = 5 * time.Minute
	// maxMemoryWait is the longest time that a request waits for memory. The limit does not apply
	// to a write that has already been applied.
	maxMemoryWait = 30 * time.Second
	// minOverdraft is how far the response to an applied write may exceed even a small budget. See
	// AwaitApplied.
	minOverdraft = 8 << 20
	// DecodedCostFactor is the memory per byte of a response that is decoded or converted to JSON
	// as a whole. Such a response exists as encoded bytes, as a copy or a decoded message, and as
	// text that is a third longer.
	DecodedCostFactor = 3
	// encodedCostFactor is the memory per byte of a response that is converted to JSON piece by
	// piece. Such a response exists as the values that were read, and as encoded bytes.
	encodedCostFactor = 2
)

var (
	// ErrMemoryBusy means that a read cannot grow its reservation now. The reader should release
	// the reservation, call Await for the whole response, and read again.
	ErrMemoryBusy = errors.New("the memory is in use by other responses")
	// ErrNoMemory means that a response can never fit into the budget, or that the wait for memory
	// timed out.
	ErrNoMemory = errors.New("no memory for the response")
)

// RangeBudget limits the memory of responses that carry values, from the time they are read until
// they have been sent. It enforces the range-memory-bytes option.
//
// The size of a response is not known in advance, so each response has a Reservation that grows as
// values are read:
//
//  1. Add charges the bytes that have been read. It never waits.
//  2. If Add fails with ErrMemoryBusy, the reader releases its reservation, computes the size of
//     the whole response, waits for it in Await, and reads again.
//  3. WhenSent hands the reservation to the transport, which releases it after sending.
//
// A write that returns values calls Try or Await before it is proposed, and AwaitApplied for any
// remainder afterward.
//
// A waiter holds no memory. If readers kept their partial results while waiting, they could fill
// the budget with incomplete responses and deadlock.
//
// Waiters are served round-robin by account: an account's nth waiter is placed in the nth round
// from now. Writes that have been applied go first, because they can no longer be rejected.
//
// Strict queue order would let one slow client block every request behind a large waiter, and free
// overtaking would starve large waiters. The compromise is that any request may overtake the first
// waiter as long as that waiter would not fit anyway, even if the overtaking requests released
// their memory. Once only those requests are in its way, overtaking is restricted to small
// responses, of up to 1/16 of the limit.
//
// There is a reserve beyond the limit. An account that holds at most 1/8 of the limit may take
// total usage 1/8 over the limit. Other accounts may take it 1/16 over the limit, but only with
// small responses.
//
// Invariant: used equals the sum of all reservations, and also the sum of Account.ranges over all
// accounts.
//
// The in-flight limiter bounds the number of waiters. All methods are safe for concurrent use.
type RangeBudget struct {
	limit        int64        // bytes; 0 means unlimited
	currentLimit func() int64 // the part of limit that is currently available; nil means all of it
	used         atomic.Int64 // written under mu
	rejected     atomic.Int64

	mu        sync.Mutex
	waiters   []*memoryWaiter // sorted by round, then by arrival
	round     int64           // the latest round that has been served
	overtaken int64           // bytes held by reservations that overtook waiters[0]
}

// memoryWaiter is an empty reservation that is waiting for memory.
type memoryWaiter struct {
	reservation *Reservation
	bytes       int64
	round       int64 // 0 for a write that has been applied
	granted     chan struct{}
}

// NewRangeBudget returns a budget of limit bytes; 0 means unlimited. If currentLimit is not nil, it
// returns how much of the limit is currently available.
func NewRangeBudget(limit int64, currentLimit func() int64) *RangeBudget {
	return &RangeBudget{limit: limit, currentLimit: currentLimit}
}

// Limited reports whether the budget has a limit.
func (b *RangeBudget) Limited() bool { return b.limit > 0 }

// Used returns the number of reserved bytes.
func (b *RangeBudget) Used() int64 { return b.used.Load() }

// CountRejection records that a request or a watcher failed for lack of memory.
func (b *RangeBudget) CountRejection() { b.rejected.Add(1) }

// Rejected returns the number of calls to CountRejection.
func (b *RangeBudget) Rejected() int64 { return b.rejected.Load() }

// Available returns the current limit for all responses together.
func (b *RangeBudget) Available() int64 {
	switch {
	case b.limit <= 0:
		return math.MaxInt64 / 2 // Leave space for adding the reserve without overflow.
	case b.currentLimit != nil:
		return b.currentLimit()
	}
	return b.limit
}

// Waiting returns the number of requests that are waiting for memory.
func (b *RangeBudget) Waiting() int64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	return int64(len(b.waiters))
}

// grantLocked adds bytes to a reservation if they fit and no waiter takes precedence.
func (b *RangeBudget) grantLocked(r *Reservation, bytes int64) bool {
	limit := b.Available()
	used := b.used.Load()
	small := r.reserved+bytes <= limit/16
	ceiling := limit
	if r.account.ranges.Load()+bytes <= limit/8 {
		ceiling += limit / 8
	} else if small {
		ceiling += limit / 16
	}
	isFirst := len(b.waiters) > 0 && b.waiters[0].reservation == r
	if isFirst { // Small responses keep overtaking the first waiter, so charge them to the reserve.
		used -= min(b.overtaken, limit/8)
	}
	if used+bytes > ceiling && used > r.reserved { // If no other reservation holds memory, r fits even if the limit has shrunk.
		return false
	}
	if len(b.waiters) > 0 && !isFirst {
		first := b.waiters[0]
		blockedAnyway := used > b.overtaken && used-b.overtaken+first.bytes > limit
		if !small && !blockedAnyway {
			return false
		}
		if r.overtook != first {
			r.overtook = first
			r.overtakingBytes = 0
		}
		r.overtakingBytes += bytes
		b.overtaken += bytes
	}
	r.reserved += bytes
	r.account.ranges.Add(bytes)
	b.used.Add(bytes)
	return true
}

// enqueueLocked places a waiter in the round after that of its account's last waiter.
func (b *RangeBudget) enqueueLocked(w *memoryWaiter, applied bool) {
	if !applied {
		w.round = b.round + 1
		for _, other := range b.waiters {
			if other.reservation.account == w.reservation.account {
				w.round = max(w.round, other.round+1)
			}
		}
	}
	at := len(b.waiters)
	for at > 0 && b.waiters[at-1].round > w.round {
		at--
	}
	if at == 0 {
		b.overtaken = 0
	}
	b.waiters = slices.Insert(b.waiters, at, w)
}

func (b *RangeBudget) dequeueLocked(at int) {
	if at == 0 {
		b.overtaken = 0
	}
	b.waiters = slices.Delete(b.waiters, at, at+1)
}

// serveLocked grants memory to every waiter that can have it.
func (b *RangeBudget) serveLocked() {
	for i := 0; i < len(b.waiters); {
		w := b.waiters[i]
		if !b.grantLocked(w.reservation, w.bytes) {
			i++
			continue
		}
		if i == 0 {
			b.round = max(b.round, w.round)
		}
		b.dequeueLocked(i)
		close(w.granted)
	}
}

// NoMemoryError wraps ErrNoMemory with the sizes involved.
type NoMemoryError struct{ needed, limit, used int64 }

func (e *NoMemoryError) Unwrap() error { return ErrNoMemory }

// Permanent reports whether the response is larger than the whole budget, so that a retry cannot succeed.
func (e *NoMemoryError) Permanent() bool { return e.needed > e.limit }

func (e *NoMemoryError) Error() string {
	if e.Permanent() {
		return fmt.Sprintf("the response needs at least %d bytes of memory, more than range-memory-bytes (%d) allows", e.needed, e.limit)
	}
	return fmt.Sprintf(
		"timed out waiting for %d bytes of memory for the response: other responses hold %d of range-memory-bytes (%d)",
		e.needed, e.used, e.limit)
}

func (b *RangeBudget) noMemory(needed int64) error {
	return &NoMemoryError{needed: needed, limit: b.Available(), used: b.used.Load()}
}

// A Reservation is the part of a RangeBudget that one response holds. It is not safe for concurrent
// use. Restart, Release and WhenSent accept a nil Reservation, which callers use if the budget is
// unlimited.
type Reservation struct {
	budget   *RangeBudget
	account  *Account
	bytes    int64           // response bytes read so far, multiplied by factor
	reserved int64           // bytes taken from the budget
	factor   int64           // memory per response byte
	sent     context.Context // canceled after the response is sent; nil if the transport releases it
	deadline time.Time       // shared by all waits; zero before the first
	applied  bool            // the write has taken effect, so Add never fails

	// Guarded by budget.mu.
	overtook        *memoryWaiter
	overtakingBytes int64
}

// Reserve returns an empty reservation for one response. If the response is decoded in this
// process, the sent argument is a context that ends when the response has been sent. Otherwise the
// argument is nil.
func (b *RangeBudget) Reserve(a *Account, sent context.Context) *Reservation {
	if sent != nil {
		return &Reservation{budget: b, account: a, factor: DecodedCostFactor, sent: sent}
	}
	return &Reservation{budget: b, account: a, factor: 1}
}

// ReserveEncoded is like Reserve, for a response that stays in this process until sent ends, but is
// never decoded as a whole.
func (b *RangeBudget) ReserveEncoded(a *Account, sent context.Context) *Reservation {
	return &Reservation{budget: b, account: a, factor: encodedCostFactor, sent: sent}
}

// Size returns the number of response bytes that have been counted.
func (r *Reservation) Size() int64 { return r.bytes / r.factor }

// SetSize replaces the number of counted response bytes. It does not reserve memory.
func (r *Reservation) SetSize(bytes int64) { r.bytes = bytes * r.factor }

// MaxSize returns the size of the largest response that currently fits into the budget.
func (r *Reservation) MaxSize() int64 { return r.budget.Available() / r.factor }

// Empty reports whether the reservation holds no memory.
func (r *Reservation) Empty() bool { return r.reserved == 0 }

// Restart resets the count of response bytes for a new read, and keeps the reserved memory.
func (r *Reservation) Restart() {
	if r != nil {
		r.bytes = 0
	}
}

// Add counts response bytes and grows the reservation as needed. It does not wait. It returns
// ErrMemoryBusy if other responses hold the memory, and a NoMemoryError if the response exceeds the
// whole budget.
func (r *Reservation) Add(n int) error {
	r.bytes += int64(n) * r.factor
	switch {
	case r.applied || r.bytes < r.reserved+budgetStep:
		return nil
	case r.bytes > r.budget.Available():
		return r.budget.noMemory(r.bytes)
	case !r.tryGrow(r.bytes):
		return ErrMemoryBusy
	}
	return nil
}

// tryGrow grows the reservation to at least total bytes, and reports whether that succeeded without
// waiting.
func (r *Reservation) tryGrow(total int64) bool {
	if total <= r.reserved {
		return true
	}
	r.budget.mu.Lock()
	defer r.budget.mu.Unlock()
	return r.budget.grantLocked(r, total-r.reserved)
}

// Try reserves memory for a response of the given size, and reports whether that succeeded without
// waiting.
func (r *Reservation) Try(bytes int64) bool {
	total := bytes * r.factor
	return total <= r.reserved || total <= r.budget.Available() && r.tryGrow(total)
}

// Await reserves memory for a response of the given size, waiting if necessary. It returns a
// NoMemoryError or the cause of the context's cancellation.
func (r *Reservation) Await(ctx context.Context, bytes int64) error {
	if r.Try(bytes) {
		return nil
	}
	total := bytes * r.factor
	if total > r.budget.Available() {
		return r.budget.noMemory(total)
	}
	if r.deadline.IsZero() {
		r.deadline = WaitDeadline(ctx, maxMemoryWait)
	}
	timeout := time.NewTimer(time.Until(r.deadline))
	defer timeout.Stop()
	return r.wait(ctx, total, timeout.C)
}

// AwaitApplied is like Await, for a write that has taken effect. It waits ahead of other requests
// and has no timeout of its own; maxReservationTime bounds how long other responses hold the
// memory. AwaitApplied rejects a response only if it would endanger the member, because it exceeds
// the whole budget by more than a quarter and also by more than minOverdraft.
func (r *Reservation) AwaitApplied(ctx context.Context, bytes int64) error {
	r.applied = true
	total := bytes * r.factor
	if total > r.budget.limit+max(r.budget.limit/4, minOverdraft) {
		return r.budget.noMemory(total)
	}
	if r.tryGrow(total) {
		return nil
	}
	return r.wait(ctx, total, nil)
}

func (r *Reservation) wait(ctx context.Context, total int64, timeout <-chan time.Time) error {
	defer BeginWait(ctx).End()
	b := r.budget
	w := &memoryWaiter{reservation: r, bytes: total, granted: make(chan struct{})}
	b.mu.Lock()
	r.shrinkLocked(0)
	b.enqueueLocked(w, r.applied)
	b.serveLocked()
	b.mu.Unlock()
	select {
	case <-w.granted:
		return nil
	case <-timeout:
	case <-ctx.Done():
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	at := slices.Index(b.waiters, w)
	if at < 0 { // The memory was granted just as the wait ended.
		return nil
	}
	b.dequeueLocked(at)
	b.serveLocked()
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return b.noMemory(total)
}

// Release returns all reserved memory to the budget. It may be called more than once.
func (r *Reservation) Release() { r.shrink(0) }

// shrink releases the memory that a response of the given size does not need.
func (r *Reservation) shrink(bytes int64) {
	if r == nil || r.reserved <= bytes*r.factor {
		return
	}
	r.budget.mu.Lock()
	defer r.budget.mu.Unlock()
	r.shrinkLocked(bytes * r.factor)
	r.budget.serveLocked()
}

func (r *Reservation) shrinkLocked(total int64) {
	b, freed := r.budget, r.reserved-total
	if len(b.waiters) > 0 && b.waiters[0] == r.overtook {
		n := min(freed, r.overtakingBytes)
		r.overtakingBytes -= n
		b.overtaken = max(b.overtaken-n, 0)
	}
	r.reserved = total
	r.account.ranges.Add(-freed)
	b.used.Add(-freed)
}

// WhenSent keeps the reservation until the response has been sent. If it returns a function, the
// caller must call it when the transport has taken the last byte.
func (r *Reservation) WhenSent() (taken func()) {
	if r == nil || r.reserved == 0 {
		return nil
	}
	r.shrink(r.bytes / r.factor) // The estimate may have been too high.
	if r.sent != nil {
		context.AfterFunc(r.sent, r.Release)
		return nil
	}
	release := sync.OnceFunc(r.Release)
	timer := time.AfterFunc(maxReservationTime, release)
	return func() {
		timer.Stop()
		release()
	}
}
