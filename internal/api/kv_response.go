package api

import (
	"context"
	"errors"
	"math"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/limit/admission"
	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/transport/rpc"
)

// A write that returns values (prev_kv, or ranges in a transaction) must not be rejected after it
// has taken effect. The memory for its response is therefore estimated from the latest view and
// reserved before the write is proposed. If the data has grown by the time the write is applied,
// the request waits for the additional memory. The transport never drops such a response.

// errLongScan aborts an estimate that visits too many keys to run without a slot.
var errLongScan = errors.New("too many keys for an immediate estimate")

// shortScan is an mvcc.Meter that allows only an inexpensive read.
type shortScan struct{ visited int }

func (*shortScan) Gathered(int) error { return nil }

func (s *shortScan) Visited(keys int) error {
	s.visited += keys
	if s.visited > bigRange {
		return errLongScan
	}
	return nil
}

// reserveNow reserves the memory for a write's response. It returns false if that would require
// waiting or a long scan.
func (k *kv) reserveNow(ctx context.Context, req *state.Request) bool {
	if k.o.RangeBytes <= 0 || req.Put != nil && !req.Put.PrevKv {
		return true
	}
	bytes, err := k.member.View().ResponseBytes(req, &shortScan{})
	return err == nil && (bytes <= admission.MaxUncountedBytes || k.meters.reservationOf(ctx).Try(bytes))
}

// awaitReservation waits until the memory for a write's response is reserved.
func (k *kv) awaitReservation(ctx context.Context, req *state.Request) error {
	m := k.meters.newMeter(ctx)
	m.memory = k.meters.reservationOf(ctx)
	for {
		v := k.member.View()
		if permit(ctx, v, req) != nil {
			return nil // the applier decides that, and such a caller must not learn the size
		}
		bytes, err := v.ResponseBytes(req, m)
		m.releaseSlot()
		if err != nil || m.memory.Try(bytes) {
			return err
		}
		waitedBefore := !m.memory.Empty()
		if err := m.memory.Await(ctx, bytes); err != nil || waitedBefore {
			return k.meters.reject(err, codes.ResourceExhausted, writeAdvice)
		}
		// The data may have grown during the wait, so estimate once more.
	}
}

// reservationOf returns the reservation for the response of the unary call in ctx. The reservation
// is released when the call finishes, unless takeReservation has taken it.
func (ms *meters) reservationOf(ctx context.Context) *admission.Reservation {
	call, ok := unaryCallOf(ctx)
	if !ok {
		panic("api: write outside a unary call")
	}
	if call.reserved == nil {
		call.reserved = ms.reserve(ctx, call.account)
	}
	return call.reserved
}

// takeReservation moves the call's reservation to a new meter, which the caller must release.
func (ms *meters) takeReservation(ctx context.Context) *meter {
	m := ms.newMeter(ctx)
	if call, ok := unaryCallOf(ctx); ok && call.reserved != nil {
		m.memory = call.reserved
		call.reserved = nil
	}
	return m
}

// deferringReply is a reply whose expensive reads the applier may leave to the request's goroutine.
type deferringReply interface {
	sized
	DeferredBytes(mvcc.Meter) (int64, error)
	Complete(mvcc.Meter) error
	Abandon()
}

// incomplete reports whether a command's result is a reply with reads that still have to be
// performed.
func incomplete(result any) (deferringReply, bool) {
	switch reply := result.(type) {
	case *state.TxnReply:
		return reply, reply.Incomplete()
	case *state.DeleteReply:
		return reply, reply.Incomplete()
	}
	return nil, false
}

// withValues reports whether a command's result is a reply that must be charged to the range
// budget.
func withValues(result any) (sized, bool) {
	if reply, ok := incomplete(result); ok {
		return reply, true
	}
	switch reply := result.(type) {
	case *state.PutReply:
		return reply, reply.Previous != nil && isCounted(reply)
	case *state.DeleteReply:
		return reply, isCounted(reply)
	case *state.TxnReply:
		return reply, isCounted(reply)
	}
	return nil, false
}

// isCounted reports whether a reply may exceed admission.MaxUncountedBytes with the largest
// possible header. The transport never drops a smaller reply.
func isCounted(reply sized) bool {
	largest := state.Header{Cluster: math.MaxInt64, Member: math.MaxInt64, Revision: math.MaxInt64, Term: math.MaxInt64}
	return reply.Size(largest) > admission.MaxUncountedBytes-maxPrefixBytes
}

// respondWithValues responds to a deferred write that returns values. It must not block the
// applier, so it moves any slow work to a new goroutine.
func (p *proposer) respondWithValues(call *unaryCall, reply sized) {
	if _, unread := incomplete(reply); !unread {
		size := reply.Size(p.header(p.member.View()))
		if r := p.meters.reservationOf(call); size <= bufferBytes && (r == nil || r.Try(int64(size))) {
			call.respond(p.encodeValues(call, reply))
			return
		}
	}
	go func() {
		reply, err := p.encodeValues(call, reply)
		call.respond(reply, toStatus(err))
		call.responder.Flush()
	}()
}

// encodeValues completes and encodes the reply to a write that has been applied.
func (p *proposer) encodeValues(ctx context.Context, reply sized) (any, error) {
	m := p.meters.takeReservation(ctx)
	defer m.releaseSlot()
	h := p.header(p.member.View())
	var err error
	if r, unread := incomplete(reply); unread {
		err = completeReply(r, m, reply.Size(h))
	} else if m.memory != nil {
		err = appliedError(ctx, reply, m.memory.AwaitApplied(ctx, int64(reply.Size(h))))
	}
	if err != nil {
		m.release()
		return nil, err
	}
	size := reply.Size(h)
	if m.memory != nil {
		m.memory.SetSize(int64(size))
	}
	message := rpc.MessageOf(&longReply{head: reply.AppendTo(make([]byte, 0, size), h), sent: m.memory.WhenSent()}, size)
	message.Reserved = true
	return message, nil
}

// completeReply performs the reads that the applier has left out of a reply. It first waits for
// enough memory to hold both their results and what the reply already contains. The parameter "has"
// is the reply's current size.
func completeReply(reply deferringReply, m *meter, has int) error {
	if m.memory != nil {
		bytes, err := reply.DeferredBytes(m)
		m.releaseSlot()
		if err == nil {
			err = m.memory.AwaitApplied(m.ctx, bytes+int64(has))
		}
		if err != nil {
			reply.Abandon()
			return appliedError(m.ctx, reply, err)
		}
	}
	return appliedError(m.ctx, reply, reply.Complete(m))
}

// appliedError returns the error for a write that took effect but whose values cannot be returned.
// The code is Unknown, because clients and proxies interpret other codes to mean that nothing was
// written.
func appliedError(ctx context.Context, reply sized, err error) error {
	if err == nil {
		return nil
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	switch r := reply.(type) {
	case *state.DeleteReply:
		return status.Errorf(codes.Unknown,
			"etcdserver: the deletion was applied (%d keys, revision %d), but their previous values could not be read: %v",
			r.Deleted, r.Revision, err)
	case *state.TxnReply:
		return status.Errorf(codes.Unknown,
			"etcdserver: the transaction was applied (succeeded: %t, revision %d), but its ranges could not be read: %v",
			r.Succeeded, r.Revision, err)
	}
	return status.Errorf(codes.Unknown, "etcdserver: the put was applied, but the previous value could not be returned: %v", err)
}
