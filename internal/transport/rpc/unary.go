package rpc

import (
	"cmp"
	"context"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"

	"kvd/internal/api/admission"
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
