package rpc

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"sync/atomic"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"

	"kvd/internal/limit/admission"
	"kvd/internal/transport/http2"
)

// unary serves a unary call.
func (c *call) unary() {
	defer c.done()
	observer := c.observe()
	reply, err := c.runUnaryHandler(&observer)
	if err == nil {
		observer.sent(reply.Data.Len())
	}
	observer.end(c.reply(reply, err))
}

// runUnaryHandler decompresses the request, passes it to the handler and returns the response.
func (c *call) runUnaryHandler(observer *observer) (*Message, error) {
	var data []byte
	err := c.body.err
	if err == nil {
		data, err = c.request.decompress(c.body.flag(), c.body.takeMessage(), c.transport.o.MaxMessage)
	}
	if err != nil {
		c.conn.reportIfMalformed(err)
		return nil, err
	}
	if c.body.flag() != 0 && len(data) > admission.MaxUncountedBytes {
		r, err := c.admitDecompressed(len(data))
		defer r.Done()
		if err != nil {
			return nil, err
		}
	}
	observer.received(len(data))
	if err := c.request.rejectErr; err != nil {
		return nil, err
	}
	ctx := c.transport.o.context(observer.ctx, c.request.metadata)
	return c.request.handler.Unary(ctx, &Message{Data: mem.BufferSlice{mem.SliceBuffer(data)}})
}

// reply finishes a unary call with a message or an error. It returns the error that the client will
// see.
func (c *call) reply(m *Message, err error) error {
	if err != nil {
		return c.out.end(err)
	}
	head, data, err := c.request.frame(m.Data)
	if err != nil {
		return c.out.end(err)
	}
	return c.sendReply(&http2.Response{Head: head[:], Data: data, Droppable: !m.Reserved})
}

// sendReply is like reply, but takes a response that is already framed.
func (c *call) sendReply(resp *http2.Response) error {
	if err := c.out.sendWhole(resp); err != nil {
		return c.out.end(c.sendError(err))
	}
	return nil
}

// sendError returns the gRPC status for an error of the HTTP/2 stream.
func (c *call) sendError(err error) error {
	switch {
	case errors.Is(err, http2.ErrNoMemory): // the call was executed, so use a code that means the outcome is unknown
		return status.Error(codes.Unavailable, c.transport.o.Memory.Responses.DroppedMessage())
	case errors.Is(err, http2.ErrTooLarge):
		return status.Error(codes.Internal, "transport: trying to send header list size larger than the limit set by peer")
	}
	return callerError(cmp.Or(c.Err(), context.Canceled))
}

const messageHeaderLen = 5 // a compression flag and a four-byte length

// messageLength returns the length from a message header, or an error if it exceeds limit.
func messageLength(b []byte, limit int) (int, error) {
	n := int(binary.BigEndian.Uint32(b[1:]))
	if n > limit {
		return 0, receiveTooLarge(n, limit)
	}
	return n, nil
}

// unaryBody collects the request of a unary call. It needs no lock, because the read goroutine
// fills it before the handler runs.
type unaryBody struct {
	head      [messageHeaderLen]byte
	headLen   uint8
	size      int                              // the message length; valid once head is complete
	buf       []byte                           // the bytes received so far
	ended     bool                             // the message is complete or rejected; further input is ignored
	err       error                            // why the message could not be received
	admission atomic.Pointer[requestAdmission] // nil if the message is not charged to the budget
}

// add appends part of the body and reports whether the message is complete. The message gets its
// own allocation of exactly its size, because a handler may retain it.
func (u *unaryBody) add(part []byte, last bool, limit int) (complete bool) {
	complete, u.err = u.append(part, limit)
	switch {
	case complete || u.err != nil || !last:
	case u.headLen < messageHeaderLen: // match the status that grpc-go returns
		u.err = io.EOF
	default:
		u.err = io.ErrUnexpectedEOF
	}
	u.ended = complete || u.err != nil
	return complete
}

func (u *unaryBody) append(part []byte, limit int) (complete bool, err error) {
	if u.headLen < messageHeaderLen {
		n := copy(u.head[u.headLen:], part)
		u.headLen += uint8(n)
		part = part[n:]
		if u.headLen < messageHeaderLen {
			return false, nil
		}
		u.size, err = messageLength(u.head[:], limit)
		if err != nil {
			return false, err
		}
	}
	part = part[:min(len(part), u.size-len(u.buf))]
	if need := len(u.buf) + len(part); need > cap(u.buf) {
		u.buf = append(make([]byte, 0, u.bufferSize(need)), u.buf...)
	}
	u.buf = append(u.buf, part...)
	return len(u.buf) == u.size, nil
}

// bufferSize returns the capacity for a new buffer that must hold need bytes. The buffer grows with
// the input, because a client could announce a large message and send nothing. An admitted request
// is already charged for its full size, so it gets a full-size buffer once a sixteenth of it has
// arrived. The rest is then copied only once.
func (u *unaryBody) bufferSize(need int) int {
	if need >= u.size/16 && u.admission.Load().granted() {
		return u.size
	}
	return min(max(need, 2*cap(u.buf)), u.size)
}

// granted reports whether the request's full size is charged to the budget. It returns false on a
// nil receiver.
func (a *requestAdmission) granted() bool {
	if a == nil {
		return false
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.receiving
}

// flag returns the compression flag of the message.
func (u *unaryBody) flag() byte { return u.head[0] }

// takeMessage returns the complete message and drops the call's reference to it.
func (u *unaryBody) takeMessage() []byte {
	message := u.buf
	u.buf = nil
	return message
}

// Responder sends the response to one unary call, either immediately or later.
type Responder struct{ call *call }

// Canceler stops the work for a call whose client is no longer waiting for the response.
type Canceler interface {
	// Cancel must cause the call to fail soon, unless its response is already being produced.
	// Cancel may be called after the response has been sent.
	Cancel(why error)
}

// Reply sends the response. It must be called exactly once, from any goroutine, and does not block.
// Unless it is called from Handler.Start, the caller must then call Flush.
func (r Responder) Reply(m *Message, err error) {
	defer r.call.done()
	r.call.reply(m, err) //nolint:errcheck // the error was sent to the client
}

// Encoder is a message that encodes itself directly into the write buffer when it is sent.
type Encoder interface {
	Size() int // an upper bound on the bytes that AppendTo appends
	AppendTo(b []byte) []byte
}

// Encode is like Reply, but takes a message that is not encoded yet. The message must be short,
// because the connection is locked while it is encoded.
func (r Responder) Encode(e Encoder) {
	c := r.call
	if c.request.compressor != nil {
		r.Reply(encodeAtOnce(e), nil)
		return
	}
	defer c.done()
	c.encoder = e
	c.sendReply(&http2.Response{Encoder: (*encodedReply)(c), Droppable: true}) //nolint:errcheck // the error was sent to the client
}

// encodeAtOnce encodes e into a newly allocated message.
func encodeAtOnce(e Encoder) *Message {
	return &Message{Data: mem.BufferSlice{mem.SliceBuffer(e.AppendTo(make([]byte, 0, e.Size())))}}
}

// encodedReply is an http2.Encoder that writes the gRPC message header followed by the output of
// call.encoder.
type encodedReply call

func (r *encodedReply) Size() int { return messageHeaderLen + r.encoder.Size() }

func (r *encodedReply) AppendTo(b []byte) []byte {
	head := len(b)
	b = r.encoder.AppendTo(append(b, make([]byte, messageHeaderLen)...))
	binary.BigEndian.PutUint32(b[head+1:], uint32(len(b)-head-messageHeaderLen))
	return b
}

// Flush schedules a write of the response, together with other pending responses. It does not
// block.
func (r Responder) Flush() { r.call.FlushSoon() }

// FlushNow is like Flush, but makes a non-blocking write in the calling goroutine if it can. It
// reports whether it attempted a write.
func (r Responder) FlushNow() (wrote bool) { return r.call.FlushNow() }

// Run implements http2.Exchange.
func (c *call) Run() (finished bool) {
	if c.inbox != nil {
		c.inbox.offer(c.transport.o.MaxMessage)
		return false
	}
	start := c.request.handler.Start
	if start == nil || c.transport.o.Stats != nil {
		c.unary()
		return false // the handler may have retained the context, so the call cannot be reused
	}
	request := c.body.takeMessage()
	if err := c.request.rejectErr; err != nil {
		Responder{c}.Reply(nil, err)
		return false
	}
	if work := start(c.transport.o.context(c, c.request.metadata), request, Responder{c}); work != nil {
		c.cancelBy(work)
		return false
	}
	return c.unshared
}
