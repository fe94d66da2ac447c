package rpc

import (
	"context"
	"io"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
)

// Local returns an in-process connection to the handlers, which the JSON gateway uses. Its calls
// carry metadata and are subject to the message size limit, like calls over the network. They skip
// framing and sockets, which account for most of the cost of a loopback connection.
//
// Certificates do not identify callers on this connection: only the address of the context's peer
// is passed on. A call ends when its context is done.
func (s *Server) Local() grpc.ClientConnInterface { return s.local }

// local is the in-process connection. It invokes handlers directly and tracks the running calls.
type local struct {
	o Options

	mu      sync.Mutex
	stopped bool // new calls are rejected
	running sync.WaitGroup
	expired chan struct{} // closed when streams must stop waiting for their clients; see expire
}

func newLocal(o Options) *local { return &local{o: o, expired: make(chan struct{})} }

// Invoke makes a unary call.
func (l *local) Invoke(ctx context.Context, name string, args, reply any, opts ...grpc.CallOption) error {
	serve := l.o.Handlers[name].Unary
	if err := l.o.reject(name); err != nil {
		return err
	}
	if serve == nil {
		return unknownMethod(name)
	}
	done, err := l.begin()
	if err != nil {
		return err
	}
	defer done()
	if err := ctx.Err(); err != nil {
		return status.FromContextError(err).Err()
	}
	data, err := l.encode(args)
	if err != nil {
		return err
	}
	response, err := serve(withSent(l.handlerContext(ctx), reply, opts), &Message{Data: data})
	if err != nil {
		return callerError(err)
	}
	for _, o := range opts {
		if h, ok := o.(grpc.HeaderCallOption); ok {
			*h.HeaderAddr = responseHeader()
		}
		if o, ok := o.(interface{ SetReserved(bool) }); ok {
			o.SetReserved(response.Reserved)
		}
	}
	return decode(response.Data, reply)
}

// begin registers a running call. The caller must call done when the call finishes.
func (l *local) begin() (done func(), err error) {
	if l.o.Stopped == nil {
		return func() {}, nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.stopped {
		return nil, l.o.Stopped
	}
	l.running.Add(1)
	return l.running.Done, nil
}

// rejectNew makes all future calls fail.
func (l *local) rejectNew() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.stopped = true
}

// expire unblocks the streams that are waiting for their clients. It does nothing if
// Options.Stopped is nil.
func (l *local) expire() {
	if l.o.Stopped != nil {
		close(l.expired)
	}
}

// encode encodes a request and checks its size.
func (l *local) encode(m any) (mem.BufferSlice, error) {
	data, err := encode(m)
	if n := data.Len(); n > l.o.MaxMessage {
		return nil, receiveTooLarge(n, l.o.MaxMessage)
	}
	return data, err
}

// NewStream starts a streaming call. Messages are handed over one at a time, so a client that stops
// reading blocks the handler, as a full flow-control window would.
func (l *local) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, name string, _ ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if err := l.o.reject(name); err != nil {
		return nil, err
	}
	if l.o.Handlers[name].Stream == nil && l.o.Fallback == nil {
		return nil, unknownMethod(name)
	}
	done, err := l.begin()
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(l.handlerContext(ctx))
	s := &localStream{
		local: l, ctx: ctx, oneRequest: !desc.ClientStreams,
		requests: make(chan mem.BufferSlice, 1), responses: make(chan mem.BufferSlice), receiving: make(chan struct{}),
		began: make(chan struct{}), ended: make(chan struct{}),
	}
	// The handler returns when its context is done, and Stop waits for it.
	go func() {
		defer done()
		defer cancel()
		s.err = io.EOF
		if err := l.o.serve(name, Stream{serverSide{s}}); err != nil {
			s.err = callerError(err)
		}
		close(s.ended)
	}()
	return clientSide{s}, nil
}

// localStream is a streaming call between two goroutines.
type localStream struct {
	local      *local
	ctx        context.Context
	oneRequest bool // the client sends exactly one message
	requests   chan mem.BufferSlice
	closing    sync.Once
	responses  chan mem.BufferSlice
	receiving  chan struct{} // see awaitReceiving
	start      sync.Once
	began      chan struct{} // closed when the first response is available
	ended      chan struct{} // closed after the handler has returned and err is set
	err        error

	mu              sync.Mutex
	header, trailer metadata.MD
}

// clientSide is the caller's view of a localStream.
type clientSide struct{ *localStream }

// Header waits for the first response, because that is when the header would arrive over the
// network.
func (s clientSide) Header() (metadata.MD, error) {
	select {
	case <-s.began:
		s.mu.Lock()
		defer s.mu.Unlock()
		return metadata.Join(responseHeader(), s.header), nil
	case <-s.ended:
	case <-s.ctx.Done():
	}
	return nil, nil // RecvMsg returns the error
}

func (s clientSide) Trailer() metadata.MD {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.trailer
}

func (s clientSide) Context() context.Context { return s.ctx }

func (s clientSide) CloseSend() error {
	s.closing.Do(func() { close(s.requests) })
	return nil
}

func (s clientSide) SendMsg(m any) error {
	data, err := s.local.encode(m)
	if err != nil {
		return err
	}
	select {
	case s.requests <- data:
		return nil
	case <-s.ended:
	case <-s.ctx.Done():
	}
	if s.oneRequest {
		return nil // RecvMsg returns the error
	}
	return io.EOF
}

func (s clientSide) RecvMsg(m any) error {
	select {
	case data := <-s.responses:
		return decode(data, m)
	case <-s.receiving:
		return s.RecvMsg(m)
	case <-s.ended: // no response is pending, because the channel is unbuffered
		return s.err
	case <-s.ctx.Done():
		if s.local.o.Stopped == nil { // Stop does not wait for the handler, so wait for it here
			<-s.ended
			return s.err
		}
		select {
		case <-s.ended: // the context was canceled because the handler returned
			return s.err
		default:
			return status.FromContextError(s.ctx.Err()).Err()
		}
	}
}

// serverSide is the handler's view of a localStream.
type serverSide struct{ *localStream }

func (s serverSide) Context() context.Context { return s.ctx }

func (s serverSide) SetHeader(md metadata.MD) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.header = metadata.Join(s.header, md)
	return nil
}

func (s serverSide) SetTrailer(md metadata.MD) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.trailer = metadata.Join(s.trailer, md)
}

func (s serverSide) SendMsg(m any) error {
	data, err := encode(m)
	if err != nil {
		return err
	}
	s.start.Do(func() { close(s.began) })
	select {
	case s.responses <- data:
		return nil
	case <-s.ctx.Done():
		err = status.FromContextError(s.ctx.Err()).Err()
	case <-s.local.expired:
		err = s.local.o.Stopped
	}
	data.Free()
	return err
}

// awaitReceiving blocks until the client is waiting for the next response.
func (s serverSide) awaitReceiving() error {
	select {
	case s.receiving <- struct{}{}:
		return nil
	case <-s.ctx.Done():
		return status.FromContextError(s.ctx.Err()).Err()
	case <-s.local.expired:
		return s.local.o.Stopped
	}
}

func (s serverSide) RecvMsg(m any) error {
	select {
	case data, more := <-s.requests:
		if !more {
			return io.EOF
		}
		return decode(data, m)
	case <-s.ctx.Done():
		return status.FromContextError(s.ctx.Err()).Err()
	}
}

// handlerContext derives the handler's context from the caller's.
func (l *local) handlerContext(ctx context.Context) context.Context {
	md, _ := metadata.FromOutgoingContext(ctx)
	caller := &peer.Peer{Addr: localAddress{}}
	if known, ok := peer.FromContext(ctx); ok && known.Addr != nil {
		caller.Addr = known.Addr
	}
	if user, ok := ctx.Value(localUserKey{}).(localUser); ok {
		caller.AuthInfo = user
	}
	return l.o.context(peer.NewContext(metadata.NewIncomingContext(ctx, md), caller), md)
}

// localAddress is the address of an in-process caller that has no peer address.
type localAddress struct{}

func (localAddress) Network() string { return "local" }
func (localAddress) String() string  { return "local" }

type sentKey struct{}

// forwarding is the value of sentKey. See Sent.
type forwarding struct {
	sent    context.Context
	encoded bool
}

// withSent looks for a call option that has a Sent method. If there is one, it stores that method's
// result in the returned context. See Sent.
func withSent(ctx context.Context, reply any, opts []grpc.CallOption) context.Context {
	for _, o := range opts {
		if o, ok := o.(interface{ Sent() context.Context }); ok {
			_, encoded := reply.(*Message)
			return context.WithValue(ctx, sentKey{}, forwarding{o.Sent(), encoded})
		}
	}
	return ctx
}

// Sent returns a context that is done when the in-process caller has forwarded the response to its
// own client. It returns nil if the caller provided no such context. If it did, encoded reports
// whether the caller takes the response as a *Message, without decoding it.
func Sent(ctx context.Context) (sent context.Context, encoded bool) {
	f, _ := ctx.Value(sentKey{}).(forwarding)
	return f.sent, f.encoded
}

// callerError converts a handler's error to the status that the caller sees, as grpc-go does.
func callerError(err error) error {
	if _, ok := status.FromError(err); ok {
		return err
	}
	return status.FromContextError(err).Err()
}

func unknownMethod(name string) error {
	return status.Errorf(codes.Unimplemented, "unknown method %s", name)
}

// responseHeader returns the metadata that every response has over the network.
func responseHeader() metadata.MD { return metadata.Pairs("content-type", "application/grpc") }
