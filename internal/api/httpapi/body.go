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

	"kvd/internal/limit/admission"
)

var errBodyTooLarge = errors.New("the request body is too large; the limit is derived from max-request-bytes")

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
	request  *admission.Request
	read     int // bytes
	admitted bool
}

func (b *meteredBody) Read(p []byte) (int, error) {
	if b.allowed <= 0 {
		return 0, errBodyTooLarge
	}
	n, err := b.from.Read(p[:min(int64(len(p)), b.allowed)])
	b.allowed -= int64(n)
	if n > 0 {
		b.read += n
		b.ensureRequest().Add(readCost * n)
	}
	return n, err
}

func (b *meteredBody) ensureRequest() *admission.Request {
	if b.request == nil {
		b.request = b.budget.Begin(nil, b.abort)
	}
	return b.request
}

// admit waits until the budget admits a request of the given length. Once it has requested
// admission, further calls do nothing.
func (b *meteredBody) admit(ctx context.Context, length int) error {
	if b.admitted || length <= admission.MaxUncountedBytes {
		return nil
	}
	b.admitted = true
	return b.ensureRequest().Wait(ctx, readCost*length)
}

// complete marks the request as fully read, and waits until it is admitted.
func (b *meteredBody) complete(ctx context.Context) error {
	if b.read <= admission.MaxUncountedBytes {
		b.release()
		return nil
	}
	b.request.Complete()
	return cmp.Or(b.admit(ctx, b.read), b.request.Err())
}

// release releases the memory that was charged to the budget.
func (b *meteredBody) release() {
	if b.request != nil {
		b.request.Done()
		b.request = nil
	}
}

// renew calls release and allows another request of up to limit bytes.
func (b *meteredBody) renew(limit int64) {
	b.release()
	b.allowed = limit
}

// statusOf converts an error from reading the body to a gRPC status.
func (b *meteredBody) statusOf(err error) error {
	switch {
	case b.request != nil && b.request.Err() != nil:
		return status.Error(codes.ResourceExhausted, b.request.Err().Error())
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, context.Canceled):
		return status.FromContextError(err).Err()
	case errors.Is(err, errBodyTooLarge):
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
