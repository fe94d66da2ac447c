package rpc

import (
	"context"
	"io"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"kvd/internal/budget"
	transporthttp2 "kvd/internal/http2"
)

// call is a call that came over the network. It is its own context, which saves an allocation.
type call struct {
	transporthttp2.Stream
	transport   *transport
	conn        *clientConn
	request     *request
	deadline    time.Time // zero: none
	inbox       *inbox    // nil for a unary call
	requestRead bool      // only for the reading goroutine: the request is complete or refused
	body        unaryBody
	requestErr  error // why body has no message
	unshared    bool  // after the answer: no timer or derived context refers to the call

	mu        sync.Mutex
	running   bool // the handler has been called
	abandoned bool // the client no longer waits for an answer
	expired   bool // the deadline has passed
	lingering bool // Stream.Linger was called: the handler still runs
	derived   context.Context
	cancel    context.CancelFunc
	work      Canceler // answers later; nil: there is nothing to cancel
	encoder   Encoder  // of the answer; only Responder.Encode sets it

	header, trailer metadata.MD
	headerSent      bool // the header of the answer has been sent
	trailerSent     bool // the status has been sent

	// Guarded by conn.deadlines.
	timed          bool // the call is in that list
	previous, next *call
}

// Begin implements http2.Exchange.
func (c *call) Begin(h *transporthttp2.Header, timeout string, came time.Time) {
	r := h.Value.(*request)
	c.request = r
	if r.rejection != nil && r.httpStatus != 200 {
		if r.web {
			c.startWeb(h, timeout) // if there is no handler, it is refused as well
		}
		return // not gRPC: it gets an HTTP answer, after the whole request
	}
	if timeout != "" {
		d, err := parseTimeout(timeout)
		if err != nil {
			c.refuse(400, status.Newf(codes.Internal, "malformed grpc-timeout: %v", err))
			return
		}
		if d <= 0 {
			c.refuse(200, status.New(codes.DeadlineExceeded, context.DeadlineExceeded.Error()))
			return
		}
		c.deadline = came.Add(d)
	}
	if r.rejection != nil {
		c.refuse(200, r.rejection)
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

// refuse answers a call that has no handler or is malformed.
func (c *call) refuse(code int, why *status.Status) {
	if code != 200 {
		c.conn.malformed(why.Err())
	}
	c.requestRead = true
	c.Send(&transporthttp2.Answer{Header: statusFields(code, c.request.contentType, why, nil), Last: true}) //nolint:errcheck // the client is gone
	c.release()
}

// Data implements http2.Exchange.
func (c *call) Data(part []byte, last bool) (run bool) {
	switch {
	case c.inbox != nil:
		c.inbox.addStreamed(part, last)
		return false
	case c.requestRead:
		return false
	case c.request.rejection != nil:
		if last {
			c.refuse(c.request.httpStatus, c.request.rejection)
		}
		c.Consume(len(part))
		return false
	}
	complete, err := c.body.add(part, c.transport.o.MaxMessage)
	if err == nil && !complete && last {
		if err = io.ErrUnexpectedEOF; c.body.headLen < messageHeaderLen { // the status that grpc-go returns
			err = io.EOF
		}
	}
	c.requestRead, c.requestErr = complete || err != nil, err
	switch {
	case err != nil:
		c.body.admission.Load().cancel()
	case c.body.size > budget.Free && !c.admit(len(part), complete):
		c.Consume(len(part))
		return false
	case !complete: // it fits into any window
		return false
	}
	c.begin()
	if last && c.prompt() {
		c.transport.handlers.Add(1)
		return true
	}
	c.transport.start(c)
	return false
}

// prompt reports whether the reading goroutine may answer; see Handler.Prompt.
func (c *call) prompt() bool {
	isPrompt := c.request.handler.Prompt
	return isPrompt != nil && c.requestErr == nil && c.body.flag() == 0 && isPrompt(c.body.buf)
}

// serve serves the call outside the reading goroutine.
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

// begin marks the call as running.
func (c *call) begin() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.running = true
}

// abandon marks the call as abandoned. A handler that still runs counts as an open request.
func (c *call) abandon() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.abandoned = true
	if c.running && !c.lingering {
		c.lingering = true
		c.Linger()
	}
}

// done must be called when the handler has returned and its answer has been sent.
func (c *call) done() {
	c.body.admission.Load().done()
	forgotten := c.conn.deadlines.remove(c)
	c.mu.Lock()
	c.running, c.abandoned = false, true
	lingering, cancel := c.lingering, c.cancel
	c.mu.Unlock()
	if c.unshared = forgotten && cancel == nil; cancel != nil {
		cancel()
	}
	if lingering {
		c.Release()
	}
	c.inbox.end(context.Canceled) // a goroutine that the handler has left behind may still receive
	c.transport.handlers.Done()
}

// Free implements http2.Exchange.
func (c *call) Free() {
	t := c.transport
	*c = call{}
	t.calls.Put(c)
}

// release cancels the derived context, and forgets the deadline.
func (c *call) release() {
	c.conn.deadlines.remove(c)
	c.mu.Lock()
	cancel := c.cancel
	c.mu.Unlock()
	if cancel != nil {
		cancel()
	}
}

// Deadline implements context.Context.
func (c *call) Deadline() (time.Time, bool) { return c.deadline, !c.deadline.IsZero() }

// Done implements context.Context.
func (c *call) Done() <-chan struct{} { return c.std().Done() }

// Err implements context.Context.
func (c *call) Err() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.errLocked()
}

func (c *call) errLocked() error {
	switch {
	case c.derived != nil:
		return c.derived.Err() //nolint:wrapcheck // it is this context's
	case c.expired:
		return context.DeadlineExceeded
	case c.abandoned:
		return context.Canceled
	}
	return nil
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
	// Package context looks for a parent of its own types by an internal key. If it finds one, a
	// derived context needs no goroutine.
	if _, ok := key.(*int); ok {
		return c.std().Value(key)
	}
	return c.conn.ctx.Value(key)
}

// std returns a context of package context that is cancelled with this one. It is made when it is
// first needed, which is seldom.
func (c *call) std() context.Context {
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
