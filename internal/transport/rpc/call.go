package rpc

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/limit/admission"
	"kvd/internal/transport/http2"
)

// call is the server-side state of one RPC received over the network. To save allocations, a single
// object serves as the HTTP/2 stream, the http2.Exchange, the handler's context.Context and the
// entry in the connection's deadline list.
//
// # States
//
// A unary call moves through these states:
//
//	       Begin               Data                  admitted             done
//	new ─────────▶ receiving ────────▶ (waiting) ──────────────▶ running ──────▶ finished
//	 │                 │                   │                                        │ Free
//	 └─────────────────┴───────────────────┴──▶ rejected or canceled                ▼
//	                                            (the handler never runs)       transport.calls
//
// The states are:
//
//   - receiving: the read goroutine collects the message in body.
//   - waiting: a request larger than admission.MaxUncountedBytes may have to wait for the memory
//     budget (see requestAdmission). Smaller requests skip this state.
//   - running: begin has been called. The handler runs in the read goroutine if Handler.Inline
//     allows it (see Run), and otherwise in a worker (see transport.start). A Handler.Start
//     function may return first and respond later through a Responder. The call counts as running
//     until it has responded.
//   - finished: the response has been passed to the stream, and done has released the call's
//     resources.
//
// A streaming call, or a request that is not gRPC, goes from Begin directly to running. Its input
// arrives through inbox while the handler runs.
//
// Two events can interrupt a call in any state. Cancel reports that the stream was reset or the
// connection closed, and deadlineExceeded reports that the deadline passed. Before the handler
// starts, either event releases the admission, and a deadline also sends the status. After it
// starts, they cancel the context, the inbox and any Canceler, but the call stays in the running
// state until the handler finishes. A handler that outlives its stream is "lingering" and still
// counts toward MaxStreams, so a client cannot start unlimited handlers by resetting streams.
//
// # Ownership
//
//   - transport, conn, request, deadline and the inbox pointer are set before Begin shares the
//     call, and do not change afterward.
//   - body belongs to the read goroutine until the handler starts, and the message then belongs to
//     the handler. body.admission is atomic because the deadline timer and the budget use it
//     concurrently.
//   - encoder and unshared belong to the goroutine that responds.
//   - callContext, out, the inbox and the requestAdmission each have their own mutex. deadlineEntry
//     is guarded by the mutex of conn.deadlines, and the embedded Stream by the connection's mutex.
//     Any of these mutexes of the call may be held while calling a method of Stream.
//
// # Invariants
//
//   - The handler starts at most once. For a request that is charged to the budget,
//     requestAdmission.settled decides the race between admission, eviction, cancellation and the
//     deadline.
//   - done runs exactly once if the handler started, and never otherwise. It balances
//     transport.handlers, on which Stop waits.
//   - At most one status is sent. The handler and the deadline timer can race to send it, and
//     response.statusSent decides.
//   - A call is reused only if nothing can still reference it. That requires a Handler.Start that
//     responded before returning, no derived context, a deadline that has not fired, and a
//     connection that has dropped the stream. All other calls are left to the garbage collector,
//     because a handler may have retained its context.
type call struct {
	http2.Stream
	transport *transport
	conn      *clientConn
	request   *request
	body      unaryBody // the input of a unary call
	inbox     *inbox    // the input of any other call; nil for a unary call
	out       response
	encoder   Encoder // encodes the response; see Responder.Encode and Stream.QueueEncoded
	unshared  bool    // set by done if no timer or derived context references the call
	callContext
	deadlineEntry
}

// Begin implements http2.Exchange.
func (c *call) Begin(h *http2.Header, timeout string, arrived time.Time) {
	r := h.Value.(*request)
	c.request = r
	c.out.request = r
	c.out.stream = &c.Stream
	if r.rejection != nil && r.httpStatus != 200 {
		if r.web {
			c.startWeb(h, timeout) // without a web handler, Data rejects the request
		}
		return // not gRPC: send an HTTP response once the whole request has arrived
	}
	if timeout != "" {
		d, err := parseTimeout(timeout)
		if err != nil {
			c.rejectInvalid(400, status.Newf(codes.Internal, "malformed grpc-timeout: %v", err))
			return
		}
		if d <= 0 {
			c.rejectInvalid(200, status.New(codes.DeadlineExceeded, context.DeadlineExceeded.Error()))
			return
		}
		c.deadline = arrived.Add(d)
	}
	if r.rejection != nil {
		c.rejectInvalid(200, r.rejection)
		return
	}
	if r.handler.Unary == nil {
		c.inbox = newInbox(c)
	}
	if !c.deadline.IsZero() {
		c.conn.deadlines.add(c)
	}
	if c.inbox != nil {
		c.begin()
		c.transport.start(c)
	}
}

// rejectInvalid fails a call that is malformed, has already expired or has no handler.
func (c *call) rejectInvalid(code int, why *status.Status) {
	if code != 200 {
		c.conn.malformed(why.Err())
	}
	c.body.ended = true
	header := statusFields(code, c.request.contentType, why, nil)
	c.Send(&http2.Response{Header: header, Last: true}) //nolint:errcheck // the client has disconnected
	c.release()
}

// Data implements http2.Exchange.
func (c *call) Data(part []byte, last bool) (run bool) {
	switch {
	case c.inbox != nil:
		return c.inbox.add(part, last)
	case c.body.ended:
		return false
	case c.request.rejection != nil:
		if last {
			c.rejectInvalid(c.request.httpStatus, c.request.rejection)
		}
		c.Consume(len(part))
		return false
	}
	switch complete := c.body.add(part, last, c.transport.o.MaxMessage); {
	case c.body.err != nil:
		c.body.admission.Load().cancel()
	case c.body.size > admission.MaxUncountedBytes && !c.admit(len(part), complete):
		c.Consume(len(part))
		return false
	case !complete: // the message is smaller than any window, so Consume is not needed
		return false
	}
	c.begin()
	if last && c.runsInline() {
		c.transport.handlers.Add(1)
		return true
	}
	c.transport.start(c)
	return false
}

// runsInline reports whether the handler may run in the read goroutine. See Handler.Inline.
func (c *call) runsInline() bool {
	inline := c.request.handler.Inline
	return inline != nil && c.body.err == nil && c.body.flag() == 0 && inline(c.body.buf)
}

// serve runs the handler in a goroutine other than the read goroutine, and flushes the response.
func (c *call) serve() {
	if c.request.handler.Unary != nil {
		c.unary()
	} else {
		c.stream()
	}
	c.Flush()
}

// Cancel implements http2.Exchange.
func (c *call) Cancel() {
	c.body.admission.Load().cancel()
	c.abandon()
	c.cancelWork(context.Canceled)
	c.release()
	c.inbox.end(context.Canceled)
}

// abandon records that the client is no longer waiting. A handler that is still running continues
// to count as an open request.
func (c *call) abandon() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.abandoned = true
	if c.running && !c.lingering {
		c.lingering = true
		c.Linger()
	}
}

// done releases the call's resources. It must be called once the handler has finished and its
// response has been passed to the stream.
func (c *call) done() {
	c.body.admission.Load().done()
	forgotten := c.conn.deadlines.remove(c)
	c.mu.Lock()
	c.running = false
	c.abandoned = true
	lingering := c.lingering
	cancel := c.cancel
	c.mu.Unlock()
	c.unshared = forgotten && cancel == nil
	if cancel != nil {
		cancel()
	}
	if lingering {
		c.Release()
	}
	c.inbox.end(context.Canceled) // unblock any goroutine of the handler that is still in Receive
	c.transport.handlers.Done()
}

// Free implements http2.Exchange.
func (c *call) Free() {
	t := c.transport
	*c = call{}
	t.calls.Put(c)
}

// release removes the call from the deadline list and cancels its derived context.
func (c *call) release() {
	c.conn.deadlines.remove(c)
	c.mu.Lock()
	cancel := c.cancel
	c.mu.Unlock()
	if cancel != nil {
		cancel()
	}
}

// Value implements context.Context.
func (c *call) Value(key any) any {
	switch key {
	case metadataKey{}, c.transport.keys.metadata:
		return c.request.metadata
	case c.transport.keys.peer:
		return c.conn.peer
	case connKey{}:
		return c.conn.value
	}
	// Package context uses an internal key of this type to look for a parent that it created
	// itself. If it finds one, a child context does not need a goroutine to propagate cancellation.
	if _, ok := key.(*int); ok {
		return c.std().Value(key)
	}
	return c.conn.ctx.Value(key)
}

// callContext is the part of a call that tracks whether the client is still waiting. It is safe for
// concurrent use.
type callContext struct {
	deadline time.Time // zero if there is none; set before the call is shared

	mu        sync.Mutex
	running   bool // the handler has started and has not finished
	abandoned bool // the client is no longer waiting for a response
	expired   bool // the deadline has passed
	lingering bool // Stream.Linger was called because the handler outlived its stream
	derived   context.Context
	cancel    context.CancelFunc
	work      Canceler // cancels an asynchronous response; may be nil
}

// begin marks the call as running.
func (c *callContext) begin() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.running = true
}

// Deadline implements context.Context.
func (c *callContext) Deadline() (time.Time, bool) { return c.deadline, !c.deadline.IsZero() }

// Done implements context.Context.
func (c *callContext) Done() <-chan struct{} { return c.std().Done() }

// Err implements context.Context.
func (c *callContext) Err() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.errLocked()
}

func (c *callContext) errLocked() error {
	switch {
	case c.derived != nil:
		return c.derived.Err()
	case c.expired:
		return context.DeadlineExceeded
	case c.abandoned:
		return context.Canceled
	}
	return nil
}

// std returns a standard-library context that is canceled together with this one. Few calls need
// it, so it is created on first use.
func (c *callContext) std() context.Context {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.derived == nil {
		if c.deadline.IsZero() {
			c.derived, c.cancel = context.WithCancel(context.Background())
		} else {
			c.derived, c.cancel = context.WithDeadline(context.Background(), c.deadline)
		}
		if c.abandoned {
			c.cancel()
		}
	}
	return c.derived
}

// cancelBy registers work to be canceled if the client stops waiting. If the client has already
// stopped waiting, cancelBy cancels the work immediately.
func (c *callContext) cancelBy(work Canceler) {
	c.mu.Lock()
	c.work = work
	err := c.errLocked()
	c.mu.Unlock()
	if err != nil {
		c.cancelWork(err)
	}
}

func (c *callContext) cancelWork(why error) {
	c.mu.Lock()
	work := c.work
	c.work = nil
	c.mu.Unlock()
	if work != nil {
		work.Cancel(why)
	}
}
