package rpc

import (
	"context"
	"errors"
	"io"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"kvd/internal/transport/http2"
)

// Stream is the handler's side of a streaming call. One goroutine may receive while another sends.
type Stream struct{ carrier carrier }

// carrier transports the messages of a stream, which are of type *Message or proto.Message. A
// grpc.ServerStream implements it.
type carrier interface {
	Context() context.Context
	SetHeader(metadata.MD) error
	SetTrailer(metadata.MD)
	SendMsg(m any) error
	RecvMsg(m any) error
}

// Context returns a context that is canceled when the call ends.
func (s Stream) Context() context.Context { return s.carrier.Context() }

// SetHeader adds metadata to the header, which is sent before the first response.
func (s Stream) SetHeader(md metadata.MD) error { return s.carrier.SetHeader(md) }

// SetTrailer adds metadata to the trailer, which is sent with the status.
func (s Stream) SetTrailer(md metadata.MD) { s.carrier.SetTrailer(md) }

// Send sends a message and frees its buffers. It blocks while the client is not reading.
func (s Stream) Send(m *Message) error { return s.carrier.SendMsg(m) }

// Queue is like Send, but the caller must call Flush afterward. Queued messages share a write, even
// with messages from other streams on the connection.
func (s Stream) Queue(m *Message) error {
	if n, ok := s.carrier.(*networkStream); ok {
		return n.queue(m)
	}
	return s.carrier.SendMsg(m)
}

// QueueEncoded is like Queue, but encodes a short message directly into the write buffer. Only one
// goroutine at a time may call it.
func (s Stream) QueueEncoded(e Encoder) error {
	n, ok := s.carrier.(*networkStream)
	if !ok || n.request.compressor != nil || n.observer.handler != nil {
		return s.Queue(encodeAtOnce(e))
	}
	err := n.Wait()
	if err == nil {
		n.encoder = e
		err = n.out.sendMessage(&http2.Response{Encoder: (*encodedReply)(n.call)})
	}
	if err != nil {
		return n.failed(n.sendError(err))
	}
	return nil
}

// Flush writes the messages queued on the stream's connection. It blocks while the client is not
// reading.
func (s Stream) Flush() {
	if n, ok := s.carrier.(*networkStream); ok {
		n.FlushBriefly()
	}
}

// AwaitSent blocks until no message of the stream is still queued for the client. For an in-process
// client, a message counts as sent when the client asks for the next one.
func (s Stream) AwaitSent() error {
	switch c := s.carrier.(type) {
	case *networkStream:
		if err := c.WaitSent(); err != nil {
			return c.failed(c.sendError(err))
		}
	case serverSide:
		return c.awaitReceiving()
	}
	return nil
}

// InProcess reports whether the client is in this process, and therefore decodes the messages here.
func (s Stream) InProcess() bool {
	_, ok := s.carrier.(serverSide)
	return ok
}

// SendProto encodes a message and sends it.
func (s Stream) SendProto(m proto.Message) error { return s.carrier.SendMsg(m) }

// Receive waits for the next message. It returns io.EOF after the client's last message.
func (s Stream) Receive(m *Message) error { return s.carrier.RecvMsg(m) }

// ReceiveProto is like Receive, but decodes the message into m.
func (s Stream) ReceiveProto(m proto.Message) error { return s.carrier.RecvMsg(m) }

// Streams is a set of open calls that the server may need to cancel. The zero value is ready to
// use.
type Streams struct {
	mu    sync.Mutex
	open  map[*openStream]struct{}
	ended error // set by EndAll; also cancels streams that are added later
}

type openStream struct {
	cancel context.CancelCauseFunc
	marks  uint8
}

// Add registers a stream. It returns a context that is canceled, with the reason as its cause, when
// the stream must end, and a function to call when the stream has ended. marks is a caller-defined
// bit mask by which End selects streams.
func (s *Streams) Add(ctx context.Context, marks uint8) (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	one := &openStream{cancel, marks}
	done := func() {
		s.mu.Lock()
		delete(s.open, one)
		s.mu.Unlock()
		cancel(nil)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ended != nil {
		cancel(s.ended)
	}
	if s.open == nil {
		s.open = map[*openStream]struct{}{}
	}
	s.open[one] = struct{}{}
	return ctx, done
}

// End cancels the open streams that have any of the given marks.
func (s *Streams) End(reason error, marks uint8) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for one := range s.open {
		if one.marks&marks != 0 {
			one.cancel(reason)
		}
	}
}

// EndAll cancels all streams, including those that are added later.
func (s *Streams) EndAll(reason error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ended = reason
	for one := range s.open {
		one.cancel(reason)
	}
}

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
