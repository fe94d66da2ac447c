package rpc

import (
	"cmp"
	"context"
	"io"
	"sync"

	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
)

// remoteStream is a Client's bidirectional streaming call. It implements grpc.ClientStream.
//
// While no complete message is waiting to be received, the stream replenishes its window as data
// arrives, so a message of any size can be assembled. Otherwise it replenishes the window only as
// the caller receives messages. An unread stream therefore buffers at most one window plus one
// message.
type remoteStream struct {
	outgoing
	ctx context.Context

	mu              sync.Mutex
	changed         sync.Cond
	header, trailer metadata.MD // nil until they arrive
	messages        []mem.BufferSlice
	withheld        int         // bytes received but not yet returned to the window
	err             error       // returned after the last message; io.EOF for OK, nil while the call is open
	unwatch         func() bool // stops watching ctx; nil until NewStream sets it
}

// NewStream implements grpc.ClientConnInterface. It treats every stream as bidirectional.
func (c *Client) NewStream(
	ctx context.Context, _ *grpc.StreamDesc, name string, _ ...grpc.CallOption,
) (grpc.ClientStream, error) {
	s := &remoteStream{ctx: ctx}
	s.changed.L = &s.mu
	s.parser.chunks = &c.chunks
	pending := pendingCall{call: &s.outgoing, to: (*streamReceiver)(s), name: name}
	pending.deadline, _ = ctx.Deadline()
	if err := pending.takeMetadata(ctx); err != nil {
		return nil, err
	}
	if err := c.open(ctx, &pending); err != nil {
		return nil, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err == nil {
		s.unwatch = context.AfterFunc(ctx, func() { s.stream.Cancel(ctx.Err()) })
	}
	return s, nil
}

func (s *remoteStream) Context() context.Context { return s.ctx }

// Header waits for the response header. It returns nil if the call ended without one, and RecvMsg
// then returns the cause.
func (s *remoteStream) Header() (metadata.MD, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for s.header == nil && s.err == nil {
		s.changed.Wait()
	}
	return s.header, nil
}

func (s *remoteStream) Trailer() metadata.MD {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.trailer
}

// SendMsg sends a message. It returns io.EOF if the call has ended, and RecvMsg then returns the
// cause.
func (s *remoteStream) SendMsg(m any) error {
	data, err := requestBytes(m)
	if err != nil {
		s.stream.Cancel(err)
		return err
	}
	if head := messageHeader(len(data)); s.stream.Send(head[:], data, false) != nil {
		return io.EOF
	}
	return nil
}

func (s *remoteStream) CloseSend() error {
	s.stream.Send(nil, nil, true) //nolint:errcheck // RecvMsg returns the error
	return nil
}

func (s *remoteStream) RecvMsg(m any) error {
	message, err := s.receive()
	if err != nil {
		return err
	}
	if err = decode(message, m); err != nil {
		s.stream.Cancel(err)
	}
	return err
}

func (s *remoteStream) receive() (mem.BufferSlice, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(s.messages) == 0 {
		if s.err != nil {
			return nil, s.err
		}
		s.changed.Wait()
	}
	message := s.messages[0]
	s.messages[0] = nil
	s.messages = s.messages[1:]
	s.releaseLocked(messageHeaderLen + message.Len())
	return message, nil
}

// releaseLocked returns n withheld bytes to the window, or all of them if no message is waiting.
func (s *remoteStream) releaseLocked(n int) {
	if len(s.messages) == 0 || n > s.withheld {
		n = s.withheld
	}
	s.withheld -= n
	if n > 0 {
		s.stream.Consume(n)
	}
}

// streamReceiver adapts a remoteStream to http2.Receiver.
type streamReceiver remoteStream

func (s *streamReceiver) Header(fields []hpack.HeaderField, last bool) error {
	if err := s.parser.header(fields, last); err != nil || !s.parser.began {
		return err
	}
	md, err := parseMetadata(fields)
	s.mu.Lock()
	defer s.mu.Unlock()
	if last {
		s.trailer = md
	} else {
		s.header = md
		s.changed.Broadcast()
	}
	return err
}

func (s *streamReceiver) Data(part []byte) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.withheld += len(part)
	for len(part) > 0 && s.err == nil {
		message, complete, rest, err := s.parser.next(part)
		if err != nil {
			return err
		}
		part = rest
		if complete {
			s.messages = append(s.messages, message)
			s.changed.Broadcast()
		}
	}
	(*remoteStream)(s).releaseLocked(0)
	return nil
}

func (s *streamReceiver) End(err error) {
	if err == nil {
		err = s.parser.outcome()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.err = cmp.Or(deadlineStatus(s.ctx, abortStatus(err)), io.EOF)
	s.changed.Broadcast()
	if s.unwatch != nil {
		s.unwatch()
	}
}
