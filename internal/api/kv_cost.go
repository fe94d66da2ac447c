package api

import (
	"context"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/limit/admission"
	"kvd/internal/state"
)

// bigWrite is the estimated cost, in keys, above which a write is expensive. Expensive writes run
// one at a time.
const bigWrite = 10_000

// bigWriteBytes is the request size above which a write also counts as expensive while other
// callers are writing.
const bigWriteBytes = 256 << 10

// writers detects whether more than one caller has written recently. The zero value is ready to
// use.
type writers struct {
	last      atomic.Pointer[account]
	changedAt atomic.Int64 // time of the most recent change of writer, in Unix nanoseconds
}

func (w *writers) add(a *account, now time.Time) {
	if w.last.Load() != a && w.last.Swap(a) != nil {
		w.changedAt.Store(now.UnixNano())
	}
}

func (w *writers) contended() bool {
	return time.Since(time.Unix(0, w.changedAt.Load())).Abs() < admission.ContentionWindow
}

// proposeWrite proposes a write. The parameter "work" estimates how many keys the applier will
// visit.
func (k *kv) proposeWrite(ctx context.Context, req *state.Request, raw []byte, work int64) (any, error) {
	if call, ok := ctx.(*unaryCall); ok {
		k.writers.add(call.account, call.began)
	}
	if k.reserveNow(ctx, req) {
		return k.proposeReserved(ctx, req, raw, work)
	}
	return later(ctx, func(ctx context.Context) (any, error) {
		if err := k.awaitReservation(ctx, req); err != nil {
			return nil, err
		}
		return k.proposeReserved(ctx, req, raw, work)
	})
}

// later runs a function that may block. If ctx is a unary call, it runs the function through
// unaryCall.later. Otherwise it calls the function directly.
func later(ctx context.Context, respond func(context.Context) (any, error)) (any, error) {
	if call, ok := ctx.(*unaryCall); ok {
		return call.later(ctx, respond)
	}
	return respond(ctx)
}

// proposeReserved proposes a write whose response memory is already reserved.
func (k *kv) proposeReserved(ctx context.Context, req *state.Request, raw []byte, work int64) (any, error) {
	if work > bigWrite || len(raw) > bigWriteBytes && k.writers.contended() {
		return k.proposeExpensive(ctx, req, raw)
	}
	if err := k.checkDeletion(ctx, req); err != nil {
		return nil, err
	}
	return k.commands.propose(ctx, req, raw)
}

// proposeTxn proposes a transaction unless it would take too long to apply. The check must precede
// the proposal, because every member has to apply a committed entry. etcd has no such limit, so the
// request's other checks run first and return the same errors as in etcd. The error for this limit
// reveals the number of keys, so permissions are checked before it is returned.
func (k *kv) proposeTxn(ctx context.Context, req *state.Request, raw []byte) (any, error) {
	v := k.member.View()
	limit := k.o.MaxTxnKeys
	cost, visited := v.EstimateWork(req.Txn, max(limit, bigWrite))
	if limit > 0 && cost > limit {
		if err := permit(ctx, v, req); err != nil {
			return nil, err
		}
		return nil, status.Errorf(codes.ResourceExhausted,
			"etcdserver: the transaction would visit at least %d keys, more than max-txn-keys (%d) allows; "+
				"split the transaction, or ask the cluster's operator to raise that option", cost, limit)
	}
	return k.proposeWrite(ctx, req, raw, cost+visited)
}

// proposeExpensive proposes a write that takes long to apply. This member has at most one such
// write in flight, so that other commands are applied in between. If other callers are writing, the
// next expensive write waits for as long as this one took. Expensive writes thus occupy the Raft
// log and the applier at most half of the time.
func (k *kv) proposeExpensive(ctx context.Context, req *state.Request, raw []byte) (any, error) {
	return later(ctx, func(ctx context.Context) (any, error) {
		ctx, err := k.commands.throttle(ctx, req) // Wait for the rate limit first, without blocking the queue.
		if err != nil {
			return nil, err
		}
		if err := k.bigWrites.Acquire(ctx, clientOf(ctx)); err != nil {
			return nil, err
		}
		// Check only now, to include the effect of the previous deletion.
		if err := k.checkDeletion(ctx, req); err != nil {
			k.bigWrites.Release()
			return nil, err
		}
		result, err := k.submitExpensive(ctx, req, raw)
		if err != nil {
			return nil, err
		}
		return k.commands.encodeResult(ctx, result)
	})
}

// checkDeletion rejects a deletion that would make the index too large for the member's memory. The
// index stores most keys in a compact (packed) form. A deleted key takes several times that memory
// until the next compaction. Small deletions may exceed the limit by one eighth, so that they still
// succeed when a large deletion has filled the index.
func (k *kv) checkDeletion(ctx context.Context, req *state.Request) error {
	limit := k.o.Index.Ceiling
	if limit <= 0 || req.Put != nil {
		return nil
	}
	v := k.member.View()
	if v.Keys.IndexBytesAfterDeleting(int64(v.Keys.LiveKeys())) <= limit {
		return nil
	}
	keys := v.DeletedKeys(req)
	needed := v.Keys.IndexBytesAfterDeleting(keys)
	if needed <= limit || keys <= bigRange && needed <= limit+limit/8 {
		return nil
	}
	if err := permit(ctx, v, req); err != nil {
		return err
	}
	return status.Errorf(codes.ResourceExhausted,
		"etcdserver: deleting %d keys would grow the index from %d to about %d bytes until the next compaction, "+
			"and the member's memory limit allows %d; nothing was deleted: delete fewer keys at once and compact in between",
		keys, v.Keys.IndexBytes(), needed, limit)
}

// submitExpensive submits an expensive write. The caller must have acquired k.bigWrites, which
// submitExpensive releases. The write is applied even if the request is canceled.
func (k *kv) submitExpensive(ctx context.Context, req *state.Request, raw []byte) (any, error) {
	if k.writers.contended() { // Other writers are waiting for this write, so reserve a CPU for it.
		defer k.meters.processors.Acquire(ctx)()
	}
	began := time.Now()
	result, err := k.commands.submit(context.WithoutCancel(ctx), req, raw)
	if k.writers.contended() {
		time.AfterFunc(min(time.Since(began), admission.ContentionWindow), k.bigWrites.Release)
	} else {
		k.bigWrites.Release()
	}
	return result, err
}
