package api

import (
	"context"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/limit/admission"
	"kvd/internal/state"
	"kvd/internal/transport/rpc"
)

// A meter applies admission control to the reads for one response. It implements mvcc.Meter: it
// charges the bytes that are read to the range budget, and queues a read that visits many keys. It
// is not safe for concurrent use.
type meter struct {
	ctx              context.Context
	memory           *admission.Reservation // nil if the range budget is unlimited
	meters           *meters
	bigReads         *admission.FairSemaphore
	processors       admission.Processors
	visited          int    // keys visited since the read began or last acquired a slot
	releaseProcessor func() // non-nil while the read holds a slot of bigReads
}

// meters holds the resources that all reads share: the range budget and the semaphore for expensive
// reads.
type meters struct {
	accounts   *accounts
	budget     *admission.RangeBudget
	lists      listPool
	bigReads   *admission.FairSemaphore
	processors admission.Processors
}

func (ms *meters) newMeter(ctx context.Context) *meter {
	return &meter{ctx: ctx, memory: ms.reserve(ctx, ms.accounts.of(ctx)), meters: ms, bigReads: ms.bigReads, processors: ms.processors}
}

// on starts a read. It returns a view like v that reports its reads to the meter. A nil meter
// returns v unchanged.
func (m *meter) on(v *state.View) *state.View {
	if m == nil {
		return v
	}
	m.memory.Restart()
	return v.WithMeter(m)
}

// awaitMemory handles a read of v that failed with admission.ErrMemoryBusy. It releases the read's
// memory and slot, so that a waiter holds neither, and waits until the whole response is reserved.
// The caller must then repeat the read.
func (m *meter) awaitMemory(v *state.View, req *state.Request) error {
	r := m.memory
	gathered := r.Size()
	r.Release()
	bytes, err := v.ResponseBytes(req, m)
	m.releaseSlot()
	if err != nil {
		return err
	}
	maxSize := r.MaxSize()
	if req.Txn != nil { // The estimate covers the larger branch, which may not be the one that runs.
		bytes = min(bytes, maxSize)
	}
	if bytes < gathered { // The estimate can be too low, for example for value comparisons.
		bytes = min(2*gathered, maxSize)
	}
	return m.meters.reject(r.Await(m.ctx, bytes), codes.Unavailable, readAdvice)
}

// Gathered implements mvcc.Meter. It charges the bytes to the range budget.
func (m *meter) Gathered(bytes int) error {
	if m.memory == nil {
		return nil
	}
	if err := m.memory.Add(bytes); err != nil {
		return m.meters.reject(err, codes.ResourceExhausted, readAdvice)
	}
	return nil
}

// release returns the meter's memory to the budget. It does nothing on a nil meter.
func (m *meter) release() {
	if m != nil {
		m.memory.Release()
	}
}

// Grow implements mvcc.Grower.
func (m *meter) Grow(kvs [][]byte, n int) [][]byte { return m.meters.lists.grow(kvs, n) }

// yieldKeys is the number of keys that a read visits before it yields its slot. This is a few
// milliseconds of work.
const yieldKeys = 32 << 10

// Visited implements mvcc.Meter. Once a read turns out to be expensive, Visited makes it wait for a
// slot, and aborts it if the request has been canceled. The cost cannot be derived from the
// request, because even a request with a limit counts all keys in its range.
func (m *meter) Visited(keys int) (err error) {
	m.visited += keys
	switch {
	case m.releaseProcessor == nil && m.visited > bigRange:
		err = m.bigReads.Acquire(m.ctx, clientOf(m.ctx))
	case m.visited > yieldKeys:
		m.releaseProcessor()
		err = m.bigReads.Yield(m.ctx, clientOf(m.ctx))
	default:
		return nil
	}
	m.visited = 0
	m.releaseProcessor = nil
	if err != nil {
		return err
	}
	m.releaseProcessor = m.processors.Acquire(m.ctx)
	return context.Cause(m.ctx)
}

// releaseSlot releases the read's slot, if it holds one. It must be called when the response is
// built, and before any wait for the client.
func (m *meter) releaseSlot() {
	if m.releaseProcessor != nil {
		m.releaseProcessor()
		m.releaseProcessor = nil
		m.bigReads.Release()
	}
}

// Remedies for a response that exceeds the range budget.
const (
	readAdvice  = "set a limit on the request, or use RangeStream"
	writeAdvice = "nothing was written; request fewer values at once, or omit prev_kv"
)

// reserve returns an empty reservation for a response, or nil if the budget has no limit.
func (ms *meters) reserve(ctx context.Context, a *account) *admission.Reservation {
	if !ms.budget.Limited() {
		return nil
	}
	sent, encoded := rpc.Sent(ctx)
	if encoded {
		return ms.budget.ReserveEncoded(&a.Account, sent)
	}
	return ms.budget.Reserve(&a.Account, sent)
}

// reject counts an admission.NoMemoryError and converts it to a status. It returns other errors
// unchanged. A response that can never fit gets ResourceExhausted, which etcd's client does not
// retry. A request that timed out waiting for memory gets the code in the parameter "transient".
func (ms *meters) reject(err error, transient codes.Code, advice string) error {
	var e *admission.NoMemoryError
	if !errors.As(err, &e) {
		return err
	}
	ms.budget.CountRejection()
	if e.Permanent() {
		return status.Errorf(codes.ResourceExhausted, "etcdserver: %v; %s", e, advice)
	}
	return status.Errorf(transient, "etcdserver: %v; the request was not executed and may be retried", e)
}
