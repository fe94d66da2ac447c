package rpc

import (
	"context"
	"errors"
	"io"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"kvd/internal/transport/http2"
)

// networkStream implements carrier for a streaming call.
type networkStream struct {
	*call
	ctx           context.Context
	observer      observer
	singleRequest bool // the client must send exactly one message
	read          bool // a message was received
}

// stream serves a streaming call.
func (c *call) stream() {
	defer c.done()
	observer := c.observe()
	s := &networkStream{
		call: c, ctx: c.transport.o.context(observer.ctx, c.request.metadata), observer: observer,
		singleRequest: c.request.method.Kind == ServerStream && c.request.handler.Stream != nil,
	}
	err := c.transport.o.serve(c.request.name, Stream{s})
	s.observer.end(c.out.end(err))
}

func (s *networkStream) Context() context.Context       { return s.ctx }
func (s *networkStream) SetHeader(md metadata.MD) error { return s.out.setHeader(md) }
func (s *networkStream) SetTrailer(md metadata.MD)      { s.out.setTrailer(md) }

func (s *networkStream) SendMsg(m any) error {
	err := s.queue(m)
	if err == nil {
		s.FlushSoon()
	}
	return err
}

// queue is like SendMsg, but does not flush.
func (s *networkStream) queue(m any) error {
	data, err := encode(m)
	if err != nil {
		return s.failed(err)
	}
	length := data.Len()
	head, data, err := s.request.frame(data)
	if err != nil {
		return s.failed(err)
	}
	if err := s.Wait(); err != nil {
		data.Free()
		return s.failed(s.sendError(err))
	}
	if err := s.out.sendMessage(&http2.Response{Head: head[:], Data: data}); err != nil {
		return s.failed(s.sendError(err))
	}
	s.observer.sent(length)
	return nil
}

// failed ends the call with err and returns err. The handler's eventual result is then ignored.
func (s *networkStream) failed(err error) error {
	s.out.end(err) //nolint:errcheck // end returns the error passed to it
	s.FlushSoon()
	return err
}

func (s *networkStream) RecvMsg(m any) error {
	err := s.receive(m)
	switch {
	case errors.Is(err, io.EOF):
		if s.singleRequest && !s.read {
			return status.Error(codes.Internal,
				"cardinality violation: received no request message from non-client-streaming RPC")
		}
		return io.EOF
	case err != nil:
		s.conn.reportIfMalformed(err)
		return s.failed(err)
	}
	s.read = true
	if !s.singleRequest {
		return nil
	}
	_, _, err = s.inbox.next(s.transport.o.MaxMessage)
	if errors.Is(err, io.EOF) {
		return nil
	}
	if err == nil {
		err = status.Error(codes.Internal,
			"cardinality violation: received multiple request messages for non-client-streaming RPC")
	}
	return s.failed(err)
}

func (s *networkStream) receive(m any) error {
	flag, data, err := s.inbox.next(s.transport.o.MaxMessage)
	if err != nil {
		return err
	}
	if data, err = s.request.decompress(flag, data, s.transport.o.MaxMessage); err != nil {
		return err
	}
	s.observer.received(len(data))
	return decode(mem.BufferSlice{mem.SliceBuffer(data)}, m)
}
