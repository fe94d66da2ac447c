package api

import (
	"context"
	"time"

	"kvd/internal/limit/admission"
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

// deferredReply is the type of deferred.
type deferredReply struct{}

// deferred is returned in place of a reply when another goroutine will respond. It transfers
// ownership of the unaryCall to that goroutine.
var deferred = deferredReply{}

// maxInlineBytes is the size of the largest request that is decoded and checked on the connection's
// reader goroutine, where it delays the connection's other requests.
const maxInlineBytes = 16 << 10

// canProposeInline reports whether a request can be proposed without blocking: it is small, and
// there is a leader.
func (c *core) canProposeInline(request []byte) bool {
	return len(request) <= maxInlineBytes && !c.noLeader()
}

// proposeInline makes the connection's reader goroutine propose the commands of an RPC. It does
// nothing while tracing is enabled: a traced call is never deferred, so it would block the reader,
// and with it the whole connection, until the command is applied.
func (d *dispatcher) proposeInline(name string) {
	if !d.traced {
		d.serveInline(name, d.canProposeInline, nil)
	}
}

// deferral holds the state of a deferred call whose command has been proposed.
type deferral struct {
	replica.Proposal
	proposed time.Time
}

// proposeDeferred proposes a command without waiting for the result. The call implements
// replica.Proposer, and receives the result in its Answer method.
func (p *proposer) proposeDeferred(call *unaryCall, req *state.Request, raw []byte) (any, error) {
	call.mayDefer = false
	call.deferral = &deferral{proposed: time.Now()}
	if err := p.member.Start(call, &call.deferral.Proposal, req, raw, call); err != nil {
		return nil, err
	}
	return deferred, nil
}

// Answer implements replica.Proposer.
func (call *unaryCall) Answer(result any, err error) {
	call.applyWait += time.Since(call.deferral.proposed)
	if err != nil {
		call.respond(nil, toStatus(err))
		return
	}
	recordBranch(call, result)
	d := call.method.dispatcher
	if r, ok := withValues(result); ok {
		d.commands.respondWithValues(call, r)
		return
	}
	h := d.header(d.member.View())
	if r, ok := result.(sized); ok && r.Size(h) > bufferBytes {
		go func() { // Encoding a large reply must not block the applier.
			call.respond(encode(r, h), nil)
			call.responder.Flush()
		}()
		return
	}
	call.respond(call.encode(result.(reply), h), nil)
}

// Flush implements replica.Proposer.
func (call *unaryCall) Flush() { call.responder.Flush() }

// FlushNow implements replica.Proposer.
func (call *unaryCall) FlushNow() (wrote bool) { return call.responder.FlushNow() }

// Cancel implements rpc.Canceler.
func (call *unaryCall) Cancel(why error) {
	switch { // If neither is set, the call runs in a goroutine (see unaryCall.later) that watches its context.
	case call.deferral != nil:
		call.deferral.Cancel(why)
	case call.read != nil:
		call.read.Complete(why)
	}
}

// finish releases the call's slot and memory, and records it in the metrics, the account and the
// logs.
func (call *unaryCall) finish(reply any, err error) {
	m := call.method
	call.releaseSlot()
	call.reserved.Release()
	m.dispatcher.countReceived(call.account, call.requestBytes)
	if err == nil {
		m.sent.Add(1)
	}
	m.done(err, call.began)
	m.annotate(call, reply, err)
	m.audit(call, call.request, err)
	took := call.took
	if took == 0 {
		took = time.Since(call.began)
	}
	if m.rule.flags&mayBlock != 0 {
		return
	}
	call.account.busy.Add(int64(max(took-call.barrierWait-call.applyWait-call.otherWait, 0)))
	if took > m.dispatcher.o.SlowRequest {
		m.logSlow(call, took, reply, err)
	}
}

// respond finishes a call that was begun by method.start, and sends its response.
func (call *unaryCall) respond(reply any, err error) {
	call.finish(reply, err)
	if err == nil && reply == any(call) {
		call.responder.Encode(call)
		return
	}
	var m *rpc.Message
	if err == nil {
		m, err = call.method.dispatcher.replyMessage(call.account, reply)
	}
	call.responder.Reply(m, err)
}

// encode encodes a reply. If the reply is short and the call has a responder, encode only stores
// the reply and returns the call itself. When the response is sent, the call's AppendTo method
// encodes it directly into the connection's buffer.
func (call *unaryCall) encode(r reply, h state.Header) any {
	if !call.hasResponder {
		return encode(r, h)
	}
	call.size = encodedSize(r, h)
	if call.size > smallBytes {
		return encode(r, h)
	}
	call.reply = r
	call.header = h
	return call
}

// Size implements rpc.Encoder.
func (call *unaryCall) Size() int { return call.size }

// AppendTo implements rpc.Encoder.
func (call *unaryCall) AppendTo(b []byte) []byte {
	before := len(b)
	b = call.reply.AppendTo(b, call.header)
	call.method.dispatcher.countSent(call.account, len(b)-before)
	return b
}

// later runs a handler that may block. If the current goroutine must not block, the handler runs on
// a new goroutine and the result is the value deferred.
func (call *unaryCall) later(ctx context.Context, handle func(context.Context) (any, error)) (any, error) {
	if !call.mayDefer {
		return handle(ctx)
	}
	call.mayDefer = false
	go func() {
		reply, err := handle(ctx)
		if err != nil {
			err = toStatus(err)
		}
		call.respond(reply, err)
		call.responder.Flush()
	}()
	return deferred, nil
}
