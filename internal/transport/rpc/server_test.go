package rpc

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
)

var errStopped = status.Error(codes.Unavailable, "stopped")

// echo returns handlers that echo a unary request, and each message of a stream.
func echo() Handlers {
	return Handlers{
		HealthCheck: {Unary: func(ctx context.Context, request *Message) (*Message, error) {
			if fail := Metadata(ctx, "fail"); len(fail) > 0 {
				request.Free()
				return nil, errors.New(fail[0])
			}
			return request, nil
		}},
		Watch: {Stream: func(s Stream) error {
			_ = s.SetHeader(metadata.Pairs("name", "echo"))
			s.SetTrailer(metadata.Pairs("end", "of echo"))
			for {
				var m Message
				if err := s.Receive(&m); errors.Is(err, io.EOF) {
					return nil
				} else if err != nil {
					return err
				}
				if err := s.Send(&m); err != nil {
					return err
				}
			}
		}},
		HealthWatch: {Stream: func(s Stream) error {
			var r healthpb.HealthCheckRequest
			if err := s.ReceiveProto(&r); err != nil {
				return err
			}
			return s.SendProto(&r)
		}},
	}
}

func newListener(t *testing.T) net.Listener {
	t.Helper()
	return testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
}

// run runs a server on a listener until the test ends, and returns the address.
func run(t *testing.T, s *Server, l net.Listener) string {
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- s.Run(ctx, []net.Listener{l}) }()
	t.Cleanup(func() {
		cancel()
		testkit.Must(t, <-ended)
	})
	return l.Addr().String()
}

// connect returns a client that is closed when the test ends.
func connect(t *testing.T, address string, opts ...grpc.DialOption) *grpc.ClientConn {
	t.Helper()
	conn := testkit.Value(grpc.NewClient("passthrough:"+address, append(opts, grpc.WithTransportCredentials(insecure.NewCredentials()))...))(t)
	t.Cleanup(func() { conn.Close() })
	return conn
}

// connections runs a server, and returns a network connection and an in-process connection to it.
func connections(t *testing.T, o Options) map[string]grpc.ClientConnInterface {
	t.Helper()
	s := NewServer(o)
	return map[string]grpc.ClientConnInterface{"network": connect(t, run(t, s, newListener(t))), "process": s.Local()}
}

var bothWays = &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}

func check(text string) *healthpb.HealthCheckRequest {
	return &healthpb.HealthCheckRequest{Service: text}
}

// The server behaves the same over the network and in process.
func TestNetworkAndInProcessCallsBehaveAlike(t *testing.T) {
	rejected := status.Error(codes.PermissionDenied, "not this one")
	conns := connections(t, Options{
		Handlers: echo(), MaxMessage: 64 << 10, Stopped: errStopped,
		Reject: func(name string) error {
			if name == HealthWatch {
				return rejected
			}
			return nil
		},
	})
	for way, conn := range conns {
		for _, size := range []int{0, 1, 10 << 10, 60 << 10} { // sizes both with and without gRPC's pooled buffers
			text := string(make([]byte, size))
			var out healthpb.HealthCheckRequest
			var header metadata.MD
			if err := conn.Invoke(t.Context(), HealthCheck, check(text), &out, grpc.Header(&header)); err != nil || out.Service != text {
				t.Errorf("%s: %d bytes come back as %d, %v", way, size, len(out.Service), err)
			}
			if got := header.Get("content-type"); len(got) != 1 || got[0] != "application/grpc" {
				t.Errorf("%s: header %v", way, header)
			}
		}
		late, cancel := context.WithDeadline(t.Context(), time.Unix(1, 0))
		defer cancel()
		for _, c := range []struct {
			what string
			ctx  context.Context
			name string
			in   string
			code codes.Code
			text string
		}{
			{"a handler that fails", metadata.AppendToOutgoingContext(t.Context(), "fail", "why"), HealthCheck, "", codes.Unknown, "why"},
			{"a long message", t.Context(), HealthCheck, string(make([]byte, 64<<10)), codes.ResourceExhausted, "grpc: received message larger than max (65540 vs. 65536)"},
			{"an RPC that there is not", t.Context(), HealthList, "", codes.Unimplemented, ""},
			{"a call that is too late", late, HealthCheck, "", codes.DeadlineExceeded, ""},
		} {
			err := conn.Invoke(c.ctx, c.name, check(c.in), check(""))
			if s := status.Convert(err); s.Code() != c.code || c.text != "" && s.Message() != c.text {
				t.Errorf("%s: %s: %v", way, c.what, err)
			}
		}
		s, err := conn.NewStream(t.Context(), &grpc.StreamDesc{ServerStreams: true}, HealthWatch)
		if err == nil { // Over the network, only the response reports the rejection.
			err = errors.Join(s.SendMsg(check("")), s.CloseSend(), s.RecvMsg(check("")))
		}
		if !errors.Is(err, rejected) {
			t.Errorf("%s: a rejected stream failed with %v", way, err)
		}
	}
}

func TestStreamCarriesMessagesInBothDirections(t *testing.T) {
	conns := connections(t, Options{Handlers: echo(), Stopped: errStopped})
	for way, conn := range conns {
		s := testkit.Value(conn.NewStream(t.Context(), bothWays, Watch))(t)
		for _, text := range []string{"a", string(make([]byte, 100<<10))} {
			var out healthpb.HealthCheckRequest
			if err := errors.Join(s.SendMsg(check(text)), s.RecvMsg(&out)); err != nil || out.Service != text {
				t.Errorf("%s: %d bytes come back as %d, %v", way, len(text), len(out.Service), err)
			}
		}
		if header, err := s.Header(); err != nil || header.Get("name")[0] != "echo" {
			t.Errorf("%s: header %v, %v", way, header, err)
		}
		if err := errors.Join(s.CloseSend(), s.CloseSend()); err != nil {
			t.Errorf("%s: %v", way, err)
		}
		if err := s.RecvMsg(check("")); !errors.Is(err, io.EOF) {
			t.Errorf("%s: the end is %v", way, err)
		}
		if trailer := s.Trailer().Get("end"); len(trailer) != 1 || trailer[0] != "of echo" {
			t.Errorf("%s: trailer %v", way, trailer)
		}
		one := testkit.Value(conn.NewStream(t.Context(), &grpc.StreamDesc{ServerStreams: true}, HealthWatch))(t)
		var out healthpb.HealthCheckRequest
		if err := errors.Join(one.SendMsg(check("b")), one.CloseSend(), one.RecvMsg(&out)); err != nil || out.Service != "b" {
			t.Errorf("%s: got %q, %v", way, out.Service, err)
		}
	}
}

// This also holds for a goroutine that outlives the handler.
func TestReceiveReturnsWhenTheCallEnds(t *testing.T) {
	received := make(chan error, 1)
	conns := connections(t, Options{Stopped: errStopped, Handlers: Handlers{Watch: {Stream: func(s Stream) error {
		go func() { received <- s.Receive(&Message{}) }()
		return nil
	}}}})
	for way, conn := range conns {
		s := testkit.Value(conn.NewStream(t.Context(), bothWays, Watch))(t)
		if err := s.RecvMsg(check("")); !errors.Is(err, io.EOF) {
			t.Errorf("%s: the end is %v", way, err)
		}
		if err := testkit.Receive(t, "the end of receiving", received); status.Code(err) != codes.Canceled {
			t.Errorf("%s: receiving ends with %v", way, err)
		}
	}
}

// Fallback gets the name of the RPC and the context that was created for it.
func TestFallbackServesMethodsWithoutAHandler(t *testing.T) {
	type sentKey struct{}
	conns := connections(t, Options{
		Fallback: func(name string, s Stream) error {
			var m Message
			if err := s.Receive(&m); err != nil {
				return err
			}
			m.Free()
			return s.SendProto(check(name + " " + s.Context().Value(sentKey{}).(string)))
		},
		Context: func(ctx context.Context, sent metadata.MD) context.Context {
			return context.WithValue(ctx, sentKey{}, sent.Get("token")[0])
		},
	})
	for way, conn := range conns {
		ctx := metadata.AppendToOutgoingContext(t.Context(), "token", "x")
		s := testkit.Value(conn.NewStream(ctx, bothWays, "/a.B/C"))(t)
		var out healthpb.HealthCheckRequest
		if err := errors.Join(s.SendMsg(check("")), s.RecvMsg(&out)); err != nil || out.Service != "/a.B/C x" {
			t.Errorf("%s: got %q, %v", way, out.Service, err)
		}
	}
}

// Run also cancels its tasks.
func TestRunReturnsWhenAcceptFails(t *testing.T) {
	l := newListener(t)
	l.Close()
	reported := false
	err := NewServer(Options{}).Run(t.Context(), []net.Listener{l}, func(ctx context.Context) { <-ctx.Done(); reported = true })
	if !errors.Is(err, net.ErrClosed) || !reported {
		t.Errorf("got %v; the task was canceled: %v", err, reported)
	}
}

// After the grace period, Stop cancels in-process requests that are waiting for their clients. It
// also rejects new ones.
func TestStopCancelsInProcessCalls(t *testing.T) {
	o := Options{Handlers: echo(), Grace: 10 * time.Millisecond, Stopped: errStopped}
	s := NewServer(o)
	w := testkit.Value(s.Local().NewStream(t.Context(), bothWays, Watch))(t)
	testkit.Must(t, w.SendMsg(check("never read")))
	if _, err := w.Header(); err != nil { // The handler is now running.
		t.Fatal(err)
	}
	s.Stop()
	if err := w.RecvMsg(check("")); !errors.Is(err, errStopped) {
		t.Errorf("a stream ends with %v", err)
	}
	if err := s.Local().Invoke(t.Context(), HealthCheck, check(""), check("")); !errors.Is(err, errStopped) {
		t.Errorf("a call ends with %v", err)
	}

	o.Stopped = nil
	s = NewServer(o)
	s.Stop()
	if err := s.Local().Invoke(t.Context(), HealthCheck, check(""), check("")); err != nil {
		t.Errorf("a call that does not depend on the server ends with %v", err)
	}
}

// The stream's handler also returns.
func TestLocalStreamIsCanceledWithItsContext(t *testing.T) {
	s := NewServer(Options{Handlers: echo(), Stopped: errStopped})
	ctx, cancel := context.WithCancel(t.Context())
	w := testkit.Value(s.Local().NewStream(ctx, bothWays, Watch))(t)
	cancel()
	if err := w.RecvMsg(check("")); status.Code(err) != codes.Canceled {
		t.Errorf("got %v", err)
	}
	s.local.running.Wait()
}

// If the server does not wait for the handler, the client must. What the handler uses may be
// released once the client has stopped.
func TestLocalStreamWaitsForItsHandler(t *testing.T) {
	left := false
	s := NewServer(Options{Fallback: func(_ string, s Stream) error {
		<-s.Context().Done()
		time.Sleep(10 * time.Millisecond)
		left = true
		return s.Context().Err()
	}})
	ctx, cancel := context.WithCancel(t.Context())
	w := testkit.Value(s.Local().NewStream(ctx, bothWays, Watch))(t)
	cancel()
	if err := w.RecvMsg(check("")); status.Code(err) != codes.Canceled || !left {
		t.Errorf("got %v, the handler has returned: %v", err, left)
	}
}

func TestLocalCallsIgnoreClientCertificates(t *testing.T) {
	l := newLocal(Options{})
	caller := &peer.Peer{Addr: &net.TCPAddr{IP: net.IPv4(10, 0, 0, 1), Port: 7}, AuthInfo: &credentials.TLSInfo{}}
	ctx := l.handlerContext(peer.NewContext(metadata.AppendToOutgoingContext(t.Context(), "authorization", "x"), caller))
	if got := PeerOf(ctx); got.TLS() != nil || got.Address() != "10.0.0.1:7" {
		t.Errorf("the peer is %v", got.peer)
	}
	if token := Metadata(ctx, "authorization"); len(token) != 1 || token[0] != "x" {
		t.Errorf("the token is %q", token)
	}
	if PeerOf(l.handlerContext(t.Context())).Address() == "" {
		t.Error("a peer without an address has no text for one")
	}
}

// The peer includes the TLS state that the connection had when the server accepted it.
func TestPeerDescribesTheConnection(t *testing.T) {
	var seen []Peer
	note := func(ctx context.Context, request *Message) (*Message, error) {
		seen = append(seen, PeerOf(ctx))
		return request, nil
	}
	conns := connections(t, Options{
		Handlers: Handlers{HealthCheck: {Unary: note}},
		TLS:      func(net.Conn) (tls.ConnectionState, bool) { return tls.ConnectionState{ServerName: "here"}, true },
	})
	for range 2 {
		testkit.Must(t, conns["network"].Invoke(t.Context(), HealthCheck, check(""), check("")))
	}
	if seen[0] != seen[1] || seen[0].TLS().ServerName != "here" {
		t.Errorf("the peers are %v", seen)
	}
	if err := conns["process"].Invoke(t.Context(), HealthCheck, check(""), check("")); err != nil || seen[2].TLS() != nil {
		t.Errorf("within the process the peer is %v, %v", seen[2], err)
	}
	if p := PeerOf(t.Context()); p.TLS() != nil || p.Address() != "unknown" {
		t.Errorf("no peer is %v", p)
	}
}

func TestPeerCarriesTheConnectionsUser(t *testing.T) {
	for _, secure := range []bool{false, true} {
		var seen Peer
		conns := connections(t, Options{
			Handlers: Handlers{HealthCheck: {Unary: func(ctx context.Context, request *Message) (*Message, error) {
				seen = PeerOf(ctx)
				return request, nil
			}}},
			TLS:  func(net.Conn) (tls.ConnectionState, bool) { return tls.ConnectionState{}, secure },
			User: func(net.Conn) string { return "ann" },
		})
		testkit.Must(t, conns["network"].Invoke(t.Context(), HealthCheck, check(""), check("")))
		if got := seen.User(); (got == "ann") == secure {
			t.Errorf("with TLS: %t: the user is %q", secure, got)
		}
		if err := conns["process"].Invoke(t.Context(), HealthCheck, check(""), check("")); err != nil || seen.User() != "" {
			t.Errorf("within the process the user is %q, %v", seen.User(), err)
		}
	}
}

func TestTakeReturnsBytesThatTheCallerMayRetain(t *testing.T) {
	small := Message{Data: mem.BufferSlice{mem.SliceBuffer("abc")[:2]}}
	b := small.Take()
	if string(b) != "ab" || cap(b) != 2 {
		t.Errorf("got %q with capacity %d", b, cap(b))
	}
	pooled := make([]byte, 2<<10)
	pooled[0] = 'a'
	long := Message{Data: mem.BufferSlice{mem.NewBuffer(&pooled, mem.DefaultBufferPool())}}
	b = long.Take()
	pooled[0] = 'b' // as the buffer's next user would
	if b[0] != 'a' || len(b) != 2<<10 {
		t.Errorf("the bytes are shared")
	}
}

func TestStreamsAreCanceledByMark(t *testing.T) {
	const one, other = 1, 2
	var s Streams
	reason := errors.New("why")
	a, doneA := s.Add(t.Context(), one)
	b, doneB := s.Add(t.Context(), other)
	defer doneB()
	s.End(reason, one)
	if !errors.Is(context.Cause(a), reason) || b.Err() != nil {
		t.Errorf("ended are %v, %v", context.Cause(a), context.Cause(b))
	}
	doneA()
	if len(s.open) != 1 {
		t.Errorf("%d streams are known", len(s.open))
	}
	s.EndAll(reason)
	c, doneC := s.Add(t.Context(), 0)
	defer doneC()
	if !errors.Is(context.Cause(b), reason) || !errors.Is(context.Cause(c), reason) {
		t.Errorf("ended are %v, %v", context.Cause(b), context.Cause(c))
	}
}

// A malformed request is reported with its sender's address. Requests that are rejected for other
// reasons are not reported.
func TestMalformedRequestIsReportedOnce(t *testing.T) {
	var mu sync.Mutex
	var reported []string
	server := NewServer(Options{Handlers: oddHandlers(), MaxMessage: oddMax, Malformed: func(from string, why error) {
		mu.Lock()
		defer mu.Unlock()
		if !strings.HasPrefix(from, "127.0.0.1:") {
			t.Errorf("reported %s", from)
		}
		reported = append(reported, why.Error())
	}})
	address := run(t, server, newListener(t))
	unreadable := map[string]bool{
		"another content type": true, "a content type that begins alike": true, "no content type": true, "GET": true,
		"no authority": true, "two hosts": true, "a connection header": true, "a header in upper case": true,
		"bad binary metadata": true, "a bad timeout": true, "a timeout without a unit": true, "a too long timeout": true,
		"a piece of a head": true, "a piece of a message": true, "two messages in a stream of one": true, "a piece in a stream": true,
		"a strange flag": true, "a message that does not unpack": true, "a compressed message without an encoding": true,
	}
	for _, c := range oddCalls() {
		c.send(t, address)
		mu.Lock()
		if want := unreadable[c.what]; want != (len(reported) == 1) || len(reported) > 1 {
			t.Errorf("%s: reported %q", c.what, reported)
		}
		reported = nil
		mu.Unlock()
	}
}
