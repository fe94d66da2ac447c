package httpapi

import (
	"cmp"
	"context"
	"errors"
	"io"
	"net/http"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/api/admission"
)

var errTooLong = errors.New("the request body is too large; the limit is derived from max-request-bytes")

// readCost is the memory charged per byte of a request body. The decoder doubles its buffer when it
// is full, and the smaller buffers remain as garbage for a while.
const readCost = 4

// meteredBody is a reader that limits the size of a request and charges the bytes that it reads to
// the memory budget. renew resets both for the next request.
type meteredBody struct {
	from     io.Reader
	allowed  int64
	budget   *admission.RequestBudget
	abort    func() // makes pending and future reads of the body fail
	part     *admission.Request
	read     int // bytes
	admitted bool
}

func (a *meteredBody) Read(p []byte) (int, error) {
	if a.allowed <= 0 {
		return 0, errTooLong
	}
	n, err := a.from.Read(p[:min(int64(len(p)), a.allowed)])
	a.allowed -= int64(n)
	if n > 0 {
		a.read += n
		a.counted().Add(readCost * n)
	}
	return n, err
}

func (a *meteredBody) counted() *admission.Request {
	if a.part == nil {
		a.part = a.budget.Begin(nil, a.abort)
	}
	return a.part
}

// admit waits until the budget admits a request of the given length. Once it has requested
// admission, further calls do nothing.
func (a *meteredBody) admit(ctx context.Context, length int) error {
	if a.admitted || length <= admission.MaxUncountedBytes {
		return nil
	}
	a.admitted = true
	return a.counted().Wait(ctx, readCost*length)
}

// complete marks the request as fully read, and waits until it is admitted.
func (a *meteredBody) complete(ctx context.Context) error {
	if a.read <= admission.MaxUncountedBytes {
		a.finished()
		return nil
	}
	a.part.Complete()
	return cmp.Or(a.admit(ctx, a.read), a.part.Err())
}

// finished releases the memory that was charged to the budget.
func (a *meteredBody) finished() {
	if a.part != nil {
		a.part.Done()
		a.part = nil
	}
}

// renew calls finished and allows another request of up to limit bytes.
func (a *meteredBody) renew(limit int64) {
	a.finished()
	a.allowed = limit
}

// statusOf converts an error from reading the body to a gRPC status.
func (a *meteredBody) statusOf(err error) error {
	switch {
	case a.part != nil && a.part.Err() != nil:
		return status.Error(codes.ResourceExhausted, a.part.Err().Error())
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, context.Canceled):
		return status.FromContextError(err).Err()
	case errors.Is(err, errTooLong):
		return status.Error(codes.ResourceExhausted, err.Error())
	}
	return status.Error(codes.InvalidArgument, err.Error())
}

// interruptibleBody is the body of an HTTP request, whose reads another goroutine can interrupt.
//
// net/http keeps reading an HTTP/1 connection after the end of a body, and if that read fails, it
// cancels every later request on the connection. A complete body is therefore never interrupted. If
// a body is incomplete and so may still be interrupted, its connection is not reused.
type interruptibleBody struct {
	w     http.ResponseWriter
	r     *http.Request
	state atomic.Int32
}

// The states of an interruptibleBody. It leaves bodyOpen at most once.
const (
	bodyOpen = iota
	bodyComplete
	bodyInterrupted
)

func (b *interruptibleBody) Read(p []byte) (int, error) {
	n, err := b.r.Body.Read(p)
	if errors.Is(err, io.EOF) {
		b.state.CompareAndSwap(bodyOpen, bodyComplete)
	}
	return n, err
}

// interrupt makes pending and future reads fail, unless the body is complete.
func (b *interruptibleBody) interrupt() {
	if !b.state.CompareAndSwap(bodyOpen, bodyInterrupted) {
		return
	}
	if http.NewResponseController(b.w).SetReadDeadline(time.Unix(1, 0)) != nil { // A WebSocket has no read deadline.
		b.r.Body.Close()
	}
}

// closeUnlessComplete ends the connection after the response if the body is not complete. The handler
// must call it before it writes the response's header.
func (b *interruptibleBody) closeUnlessComplete() {
	if b.r.ProtoMajor == 1 && b.state.Load() != bodyComplete {
		b.w.Header().Set("Connection", "close")
	}
}
