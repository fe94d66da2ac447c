package rpc

import (
	"encoding/binary"

	"google.golang.org/grpc/mem"

	"kvd/internal/transport/http2"
)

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
