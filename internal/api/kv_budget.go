package api

import (
	"context"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/rpc"
)

// rangeBudget limits the memory of the answers to range requests: while they are gathered, and
// until their clients have received them.
type rangeBudget struct {
	limit int64        // bytes; 0: none
	room  func() int64 // how much of limit there is at present; nil: all
	shares
	refused atomic.Int64
}

// available returns how much all answers together may take at present.
func (b *rangeBudget) available() int64 {
	switch {
	case b.limit <= 0:
		return math.MaxInt64 / 2 // there is a reserve beyond it
	case b.room != nil:
		return b.room()
	}
	return b.limit
}

const (
	// budgetStep is the unit in which an answer takes memory from the budget. Smaller
	// answers take nothing: their number is limited.
	budgetStep = 64 << 10
	// maxReservation is how long an answer counts at most, so that a buffer that is never freed
	// does not shrink the budget for good.
	maxReservation = 5 * time.Minute
)

// reservation is the part of the budget that one answer has. A nil reservation counts
// nothing.
type reservation struct {
	budget   *rangeBudget
	account  *account
	bytes    int64           // gathered, times factor
	reserved int64           // taken from the budget, in steps
	factor   int64           // memory for each byte that is gathered
	sent     context.Context // ends when the answer has been sent; nil: the transport frees the message
	once     sync.Once
}

func (b *rangeBudget) reserve(ctx context.Context, a *account) *reservation {
	if b.limit <= 0 {
		return nil
	}
	if sent := rpc.Sent(ctx); sent != nil {
		return &reservation{budget: b, account: a, factor: decodedCost, sent: sent}
	}
	return &reservation{budget: b, account: a, factor: 1}
}

// decodedCost is the factor for an answer that is decoded and written as JSON: besides
// its bytes there are the decoded message and a text that is a third longer.
const decodedCost = 3

// add counts bytes that were gathered, and returns an error if the budget has no room for
// them. It must be called from one goroutine.
func (r *reservation) add(n int) error {
	if r.bytes += int64(n) * r.factor; r.bytes < r.reserved+budgetStep {
		return nil
	}
	more, limit := r.bytes-r.reserved, r.budget.available()
	if !r.budget.acquire(&r.account.ranges, more, limit, limit+limit/8) {
		r.budget.refused.Add(1)
		return status.Errorf(codes.ResourceExhausted,
			"etcdserver: the answers to ranges need more memory than range-memory-bytes (%d) allows at once; ask for less with a limit, or with RangeStream", limit)
	}
	r.reserved += more
	return nil
}

// release returns everything to the budget. It may be called more than once, and from any
// goroutine once nothing is added any more.
func (r *reservation) release() {
	if r != nil && r.reserved > 0 {
		r.once.Do(func() { r.budget.release(&r.account.ranges, r.reserved) })
	}
}

// whenSent arranges that the reservation is released when the answer has been sent. The caller
// calls the result, unless that is nil, when the transport has taken the last byte.
func (r *reservation) whenSent() (taken func()) {
	if r == nil || r.reserved == 0 {
		return nil
	}
	if r.sent != nil {
		context.AfterFunc(r.sent, r.release)
		return nil
	}
	late := time.AfterFunc(maxReservation, r.release)
	return func() { late.Stop(); r.release() }
}
