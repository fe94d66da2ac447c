package httpapi

import (
	"context"
	"net/http"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"kvd/internal/limit/admission"
)

// responseSent is a call option that tells the services when a response has been sent or abandoned.
// The response's memory stays charged until then.
type responseSent struct {
	grpc.EmptyCallOption
	sent     context.Context
	reserved *bool // see SetReserved; may be nil
}

// SetReserved records whether the handler has already reserved the response's memory. See
// rpc.Message.Reserved.
func (r responseSent) SetReserved(reserved bool) {
	if r.reserved != nil {
		*r.reserved = reserved
	}
}

// Sent returns a context that is done when the response has been sent.
func (r responseSent) Sent() context.Context { return r.sent }

// pieceBytes is the size of each write of a large response. A client that accepts this many bytes
// within the stall timeout counts as reading.
const pieceBytes = 64 << 10

// stallWriter writes a large response in pieces and charges it to the budget until it is written.
// If the stall timeout is not 0, the write fails when the client does not read for that long.
type stallWriter struct {
	http.ResponseWriter
	handler *jsonHandler
	address string
	held    int // size of the encoded response that stays in memory between writes, if any
	// isStream makes each response one write, and so one HTTP chunk, because etcd3gw decodes each chunk separately. The
	// client then has the time for all pieces at once.
	isStream bool
}

func (h *jsonHandler) newStreamWriter(w http.ResponseWriter, r *http.Request) http.ResponseWriter {
	if _, socket := w.(*frameWriter); socket {
		return w
	}
	return &stallWriter{ResponseWriter: w, handler: h, address: r.RemoteAddr, isStream: true}
}

// withStallTimeouts wraps the function that returns a stream's next message, so that the client
// must read each message within the stall timeout. No timeout applies while that function is
// waiting for a message. Call the returned end function after the last message.
func (h *jsonHandler) withStallTimeouts(
	w http.ResponseWriter, next func() (proto.Message, error),
) (limited func() (proto.Message, error), end func()) {
	if h.stall <= 0 {
		return next, func() {}
	}
	control := http.NewResponseController(w)
	set := func(at time.Time) { control.SetWriteDeadline(at) } //nolint:errcheck // only test writers lack deadlines
	return func() (proto.Message, error) {
		set(time.Time{})
		part, err := next()
		set(time.Now().Add(h.stall))
		return part, err
	}, func() { set(time.Time{}) }
}

// Unwrap supports http.ResponseController.
func (w *stallWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

func (w *stallWriter) Write(b []byte) (n int, err error) {
	if w.held+len(b) <= admission.MaxSmallRequestBytes {
		return w.ResponseWriter.Write(b)
	}
	control := http.NewResponseController(w.ResponseWriter)
	pieces := 1 // per write
	if w.isStream {
		pieces += len(b) / pieceBytes
	}
	limit := time.Duration(pieces) * w.handler.stall
	backlog := w.handler.newBacklog(w.address)
	defer backlog.end()
	abort := func() { control.SetWriteDeadline(time.Unix(1, 0)) } //nolint:errcheck // the connection has ended
	for n < len(b) && err == nil {
		if limit > 0 {
			control.SetWriteDeadline(time.Now().Add(limit)) //nolint:errcheck // only test writers lack deadlines
		}
		backlog.begin(w.held+len(b), abort) // the whole response stays in memory until the last piece is written
		var m int
		m, err = w.ResponseWriter.Write(b[n:min(n+pieces*pieceBytes, len(b))])
		n += m
	}
	return n, err
}

// responseCost is the memory charged per byte of a JSON response. It also covers the buffers
// of the conversion.
const responseCost = 2

// backlog charges the responses to one request to the memory budget while they are being written.
// They are not charged to an account, because only the services know the caller's identity.
type backlog struct {
	*admission.Backlog

	mu    sync.Mutex
	abort func() // aborts the write in progress; nil if there is none
}

func (h *jsonHandler) newBacklog(address string) *backlog {
	b := &backlog{}
	b.Backlog = h.memory.Responses.NewBacklog(admission.Client{Address: address, Close: b.abortWrite})
	return b
}

// begin charges a response of the given size to the budget until end is called.
func (b *backlog) begin(size int, abort func()) {
	b.mu.Lock()
	b.abort = abort
	b.mu.Unlock()
	b.Set(responseCost*size, true)
}

func (b *backlog) end() {
	b.Set(0, true)
	b.mu.Lock()
	defer b.mu.Unlock()
	b.abort = nil
}

func (b *backlog) abortWrite() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.abort != nil {
		b.abort()
	}
}
