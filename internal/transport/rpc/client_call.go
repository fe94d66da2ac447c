package rpc

import (
	"context"
	"encoding/binary"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"kvd/internal/transport/http2"
)

// outgoing is the state that a Client's unary and streaming calls have in common.
type outgoing struct {
	stream http2.ClientStream
	conn   *serverConn
	parser responseParser
}

// pendingCall describes a call that has not been sent yet.
type pendingCall struct {
	call     *outgoing
	to       http2.Receiver
	name     string
	metadata metadata.MD
	deadline time.Time // if zero, no grpc-timeout is sent
	unary    bool
	message  []byte // the request of a unary call
}

// takeMetadata sets the call's metadata to the outgoing metadata of ctx, and validates it.
func (p *pendingCall) takeMetadata(ctx context.Context) error {
	p.metadata, _ = metadata.FromOutgoingContext(ctx)
	if err := validMetadata(p.metadata); err != nil {
		return status.Error(codes.Internal, err.Error())
	}
	return nil
}

func (p *pendingCall) openOn(conn *serverConn, o *ClientOptions) error {
	scheme := "http"
	if o.Secure {
		scheme = "https"
	}
	fields := append(make([]hpack.HeaderField, 0, 12), []hpack.HeaderField{
		{Name: ":method", Value: "POST"},
		{Name: ":scheme", Value: scheme},
		{Name: ":path", Value: p.name},
		{Name: ":authority", Value: o.Authority},
		{Name: "content-type", Value: contentType},
		{Name: "user-agent", Value: o.UserAgent},
		{Name: "te", Value: "trailers"},
	}...)
	// Sensitive keeps the timeout out of the HPACK table, where it would evict reusable fields
	if !p.deadline.IsZero() {
		fields = append(fields, hpack.HeaderField{
			Name:      "grpc-timeout",
			Value:     formatTimeout(time.Until(p.deadline)),
			Sensitive: true,
		})
	}
	fixed := len(fields)
	fields = appendMetadata(fields, p.metadata)
	// A fixed order lets the server recognize repeated headers quickly.
	slices.SortStableFunc(fields[fixed:], func(a, b hpack.HeaderField) int { return strings.Compare(a.Name, b.Name) })
	p.call.conn = conn
	if !p.unary {
		return conn.Open(&p.call.stream, p.to, fields, nil, nil, false)
	}
	head := messageHeader(len(p.message))
	return conn.Open(&p.call.stream, p.to, fields, head[:], p.message, true)
}

func messageHeader(length int) (head [messageHeaderLen]byte) {
	binary.BigEndian.PutUint32(head[1:], uint32(length))
	return head
}

// formatTimeout formats d as a grpc-timeout value, which has at most eight digits. It rounds up.
func formatTimeout(d time.Duration) string {
	const maxValue = 1e8 - 1
	for i, unit := range [...]time.Duration{time.Microsecond, time.Millisecond, time.Second, time.Hour} {
		if n := max(d-1, 0)/unit + 1; n <= maxValue {
			return strconv.FormatInt(int64(n), 10) + "umSH"[i:i+1]
		}
	}
	panic("rpc: duration in hours exceeds eight digits")
}

// requestBytes returns the encoding of a message. The result remains valid after the message is
// freed.
func requestBytes(m any) ([]byte, error) {
	data, err := encode(m)
	if err != nil {
		return nil, err
	}
	if n := data.Len(); n > math.MaxInt32 {
		return nil, sendTooLarge(n)
	}
	if len(data) == 1 {
		if b, ok := data[0].(mem.SliceBuffer); ok {
			return b, nil
		}
	}
	return data.Materialize(), nil
}

// ResponseHandler receives the result of a Call. Any goroutine may call its methods, and they must
// not block.
type ResponseHandler interface {
	// HandleResponse is called exactly once, with either a message or an error. It must free the
	// message. The error is a status or the error passed to Cancel.
	HandleResponse(message mem.BufferSlice, err error)
	// Flush is called after HandleResponse has been called for all responses that arrived in the
	// same read.
	Flush()
}

// Call is an asynchronous unary call, which needs no goroutine. Pass a zero value to Start.
type Call struct {
	outgoing
	to       ResponseHandler
	message  mem.BufferSlice
	received bool // message holds the complete response
}

// Start sends a call if it can do so without waiting, and reports whether it did. It uses ctx only
// for its outgoing metadata. The caller must not modify request afterward.
func (c *Client) Start(ctx context.Context, call *Call, name string, request []byte, to ResponseHandler) (started bool) {
	pending := c.unary(call, name, request, to)
	return pending.takeMetadata(ctx) == nil && c.openNow(&pending)
}

func (c *Client) unary(call *Call, name string, request []byte, to ResponseHandler) pendingCall {
	call.to = to
	call.parser.chunks = &c.chunks
	return pendingCall{call: &call.outgoing, to: (*callReceiver)(call), name: name, unary: true, message: request}
}

// Cancel aborts the call. It does nothing if the call has finished or was never started.
func (c *Call) Cancel(why error) { c.stream.Cancel(why) }

// callReceiver adapts a Call to http2.Receiver.
type callReceiver Call

func (c *callReceiver) Header(fields []hpack.HeaderField, last bool) error {
	return c.parser.header(fields, last)
}

func (c *callReceiver) Data(part []byte) error {
	if len(part) < c.parser.missing { // the last frame of a message needs no window update
		c.stream.Consume(len(part))
	}
	for len(part) > 0 {
		if c.received {
			return status.Error(codes.Internal,
				"cardinality violation: expected <EOF> for non server-streaming RPCs, but received another message")
		}
		var err error
		c.message, c.received, part, err = c.parser.next(part)
		if err != nil {
			return err
		}
	}
	return nil
}

func (c *callReceiver) End(err error) {
	if err != nil {
		c.to.HandleResponse(nil, abortStatus(err))
		c.to.Flush()
		return
	}
	if err = c.parser.outcome(); err == nil && !c.received {
		err = status.Error(codes.Internal,
			"cardinality violation: received no response message from non-server-streaming RPC")
	}
	if err != nil {
		c.message.Free()
		c.message = nil
	}
	c.to.HandleResponse(c.message, err)
	c.conn.completed = append(c.conn.completed, c.to)
}

// waiter is the ResponseHandler of a blocking call.
type waiter struct {
	call    Call
	done    chan struct{}
	message mem.BufferSlice
	err     error
}

func (w *waiter) HandleResponse(message mem.BufferSlice, err error) {
	w.message = message
	w.err = err
	close(w.done)
}

func (*waiter) Flush() {}

// Invoke implements grpc.ClientConnInterface. It retries a call once if the server did not process
// it.
func (c *Client) Invoke(ctx context.Context, name string, request, reply any, _ ...grpc.CallOption) error {
	data, err := requestBytes(request)
	if err != nil {
		return err
	}
	for again := true; ; again = false {
		w := &waiter{done: make(chan struct{})}
		pending := c.unary(&w.call, name, data, w)
		pending.deadline, _ = ctx.Deadline()
		if err := pending.takeMetadata(ctx); err != nil {
			return err
		}
		if err := c.open(ctx, &pending); err != nil {
			return err
		}
		select {
		case <-w.done:
		case <-ctx.Done():
			w.call.Cancel(ctx.Err())
			<-w.done
		}
		if w.err == nil {
			return decode(w.message, reply)
		}
		if !again || !Unprocessed(w.err) {
			return deadlineStatus(ctx, w.err)
		}
	}
}
