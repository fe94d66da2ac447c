package httpapi

import (
	"context"
	"net/http"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"kvd/internal/api/admission"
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
func (u responseSent) SetReserved(reserved bool) {
	if u.reserved != nil {
		*u.reserved = reserved
	}
}

// Sent returns a context that is done when the response has been sent.
func (u responseSent) Sent() context.Context { return u.sent }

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
}

func (t *jsonHandler) inPieces(w http.ResponseWriter, r *http.Request) http.ResponseWriter {
	if _, socket := w.(*frameWriter); socket {
		return w
	}
	return &stallWriter{ResponseWriter: w, handler: t, address: r.RemoteAddr}
}

// withStallTimeouts wraps the function that returns a stream's next message, so that the client
// must read each message within the stall timeout. No timeout applies while that function is
// waiting for a message. Call the returned end function after the last message.
func (t *jsonHandler) withStallTimeouts(
	w http.ResponseWriter, next func() (proto.Message, error),
) (limited func() (proto.Message, error), end func()) {
	if t.stall <= 0 {
		return next, func() {}
	}
	control := http.NewResponseController(w)
	set := func(at time.Time) { control.SetWriteDeadline(at) } //nolint:errcheck // only test writers lack deadlines
	return func() (proto.Message, error) {
		set(time.Time{})
		part, err := next()
		set(time.Now().Add(t.stall))
		return part, err
	}, func() { set(time.Time{}) }
}

// Unwrap supports http.ResponseController.
func (p *stallWriter) Unwrap() http.ResponseWriter { return p.ResponseWriter }

func (p *stallWriter) Write(b []byte) (n int, err error) {
	if p.held+len(b) <= admission.MaxSmallRequestBytes {
		return p.ResponseWriter.Write(b) //nolint:wrapcheck // pass the writer's error through
	}
	control := http.NewResponseController(p.ResponseWriter)
	limit := p.handler.stall
	backlog := p.handler.newBacklog(p.address)
	defer backlog.end()
	abort := func() { control.SetWriteDeadline(time.Unix(1, 0)) } //nolint:errcheck // the connection has ended
	for n < len(b) && err == nil {
		if limit > 0 {
			control.SetWriteDeadline(time.Now().Add(limit)) //nolint:errcheck // only test writers lack deadlines
		}
		backlog.begin(p.held+len(b), abort) // the whole response stays in memory until the last piece is written
		var m int
		m, err = p.ResponseWriter.Write(b[n:min(n+pieceBytes, len(b))])
		n += m
	}
	return n, err //nolint:wrapcheck // pass the writer's error through
}
