package api

import (
	"context"
	"time"

	"kvd/internal/api/admission"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/transport/rpc"
)

// unaryCall holds the state of one unary RPC, from the arrival of the request until the response is
// sent. It is also the call's context.Context, so that the caller, the account and the latency
// counters can be attached without further allocations.
//
// A call passes through these steps:
//
//  1. method.handle decodes the request, authorizes the caller and selects the account.
//  2. acquireSlot or awaitSlot obtains a slot from the in-flight limiter.
//  3. The service's handler reads from a view or proposes a command.
//  4. finish releases the slot and the reservation, and records the call. It runs exactly once,
//     whichever step was the last.
//
// A call created by method.serveSync runs all steps on one goroutine. A call created by
// method.start may run on the goroutine that reads the connection, which must not block. Such a
// call completes in one of four ways:
//
//   - Inline: the handler returns a reply, and start sends it.
//   - Deferred proposal: proposeDeferred submits a command, and the goroutine that delivers the
//     result responds. No goroutine waits in the meantime, which saves CPU on every write.
//   - Deferred read: deferRange starts a read barrier, and the goroutine that completes the barrier
//     reads the key and responds.
//   - On a new goroutine: unaryCall.later starts one for any step that has to wait, such as for a
//     slot or for memory.
//
// In the last three cases the handler returns deferred. mayDefer is cleared at that point, so a
// call is deferred at most once.
//
// One goroutine at a time owns the call, so there is no lock. Returning deferred transfers
// ownership: the previous owner must not touch the call again, because it may already be complete.
// The exception is Cancel, which the transport may call concurrently. It reads only deferral and
// read, and these do not change after start has returned. Only calls that complete inline are
// returned to dispatcher.callPool, because the transport keeps a reference to a deferred call.
type unaryCall struct {
	context.Context
	method *method
	began  time.Time
	caller caller
	payer
	request      any           // the decoded request; nil until it is decoded
	requestBytes int           // encoded size of the request
	took         time.Duration // total latency, if the handler has measured it already; otherwise 0
	// barrierWait is the time spent in read barriers, and applyWait is the time from proposing a
	// command until it was applied. Neither counts as the account's busy time.
	barrierWait, applyWait time.Duration
	otherWait              time.Duration      // other waits, such as for admission or for the leader
	priority               admission.Priority // of the in-flight slot
	holdsSlot              bool
	reserved               *admission.Reservation // memory for the response to a write; may be nil
	branch                 string                 // "then" or "else", once a transaction has run

	// The remaining fields are used only by calls that method.start has created.
	responder    rpc.Responder
	hasResponder bool
	mayDefer     bool          // the call has not been deferred yet, and tracing is disabled
	deferral     *deferral     // set by proposeDeferred
	read         *replica.Read // set by deferRange
	reply        reply         // a short reply that AppendTo encodes when it is sent
	header       state.Header
	size         int // upper bound of the encoded size of reply
}

type unaryCallKey struct{}

// Value implements context.Context. It exposes the call and some of its fields to functions that
// receive only a context.
func (call *unaryCall) Value(key any) any {
	switch key {
	case unaryCallKey{}:
		return call
	case callerKey{}:
		return &call.caller
	case accountKey{}:
		return call.account
	case replica.ApplyTimeKey{}:
		return &call.account.busy
	case admission.WaitTimeKey{}:
		return &call.otherWait
	}
	return call.Context.Value(key)
}

func unaryCallOf(ctx context.Context) (*unaryCall, bool) {
	call, ok := ctx.Value(unaryCallKey{}).(*unaryCall)
	return call, ok
}
