package transport

import (
	"context"
	"crypto/tls"
	"net"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	_ "google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/interop"
	testgrpc "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"kvd/internal/testkit"
	"kvd/internal/transport/rpc"
)

// stream is a stream of kvd's server as the services that grpc-go generates want it.
type stream struct{ rpc.Stream }

func (s stream) SendHeader(md metadata.MD) error { return s.SetHeader(md) }
func (s stream) SendMsg(m any) error             { return s.SendProto(m.(proto.Message)) }
func (s stream) RecvMsg(m any) error             { return s.ReceiveProto(m.(proto.Message)) }

// headers is where a call of one message sets its metadata.
type headers struct{ rpc.Stream }

func (headers) Method() string                    { return "" }
func (h headers) SendHeader(md metadata.MD) error { return h.SetHeader(md) }
func (h headers) SetTrailer(md metadata.MD) error { h.Stream.SetTrailer(md); return nil }

// testService implements the service of gRPC's interoperability tests. Unary methods are served as such or,
// because only streams can have response metadata, as streams.
func testService(metadata bool) rpc.Handlers {
	handlers, service := rpc.Handlers{}, interop.NewTestServer()
	name := func(method string) string { return "/" + testgrpc.TestService_ServiceDesc.ServiceName + "/" + method }
	for _, m := range testgrpc.TestService_ServiceDesc.Methods {
		if metadata {
			handlers[name(m.MethodName)] = rpc.Handler{Stream: func(s rpc.Stream) error {
				ctx := grpc.NewContextWithServerTransportStream(s.Context(), headers{s})
				answer, err := m.Handler(service, ctx, func(v any) error { return s.ReceiveProto(v.(proto.Message)) }, nil)
				if err != nil {
					return err
				}
				return s.SendProto(answer.(proto.Message))
			}}
			continue
		}
		handlers[name(m.MethodName)] = rpc.Handler{Inline: func([]byte) bool { return m.MethodName == "EmptyCall" }, Unary: func(ctx context.Context, request *rpc.Message) (*rpc.Message, error) {
			answer, err := m.Handler(service, ctx, func(v any) error { return proto.Unmarshal(request.Take(), v.(proto.Message)) }, nil)
			if err != nil {
				return nil, err
			}
			data, err := proto.Marshal(answer.(proto.Message))
			return &rpc.Message{Data: mem.BufferSlice{mem.SliceBuffer(data)}}, err
		}}
	}
	for _, m := range testgrpc.TestService_ServiceDesc.Streams {
		handlers[name(m.StreamName)] = rpc.Handler{Stream: func(s rpc.Stream) error { return m.Handler(service, stream{s}) }}
	}
	return handlers
}

// serve runs kvd's server with handlers until the test ends, and returns the address.
func serve(t *testing.T, handlers rpc.Handlers, secure *tls.Config) string {
	t.Helper()
	l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	address := l.Addr().String()
	if secure != nil {
		l = tls.NewListener(l, secure)
	}
	server := rpc.NewServer(rpc.Options{Handlers: handlers, Grace: time.Minute})
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- server.Run(ctx, []net.Listener{l}) }()
	t.Cleanup(func() {
		cancel()
		if err := <-ended; err != nil {
			t.Errorf("serving ends with %v", err)
		}
	})
	return address
}

// cancelAfterBegin replaces interop.DoCancelAfterBegin, which closes its side of the stream after it has canceled it.
// The server's response to that can arrive before the client notices its own cancellation, and the case then fails.
func cancelAfterBegin(ctx context.Context, t *testing.T, client testgrpc.TestServiceClient, options ...grpc.CallOption) {
	t.Helper()
	ctx, cancel := context.WithCancel(metadata.AppendToOutgoingContext(ctx, "key", "value"))
	call, err := client.StreamingInputCall(ctx, options...)
	cancel()
	testkit.Must(t, err)
	if err := call.RecvMsg(&testgrpc.StreamingInputCallResponse{}); status.Code(err) != codes.Canceled {
		t.Errorf("a canceled call ended with %v", err)
	}
}

// TestInteroperability runs those of gRPC's interoperability cases that need no load balancer or identity
// service. A failing case prints the reason and exits the process.
func TestInteroperability(t *testing.T) {
	for name, secure := range transports(t) {
		for kind, withMetadata := range map[string]bool{"calls": false, "calls with metadata": true} {
			t.Run(name+", "+kind, func(t *testing.T) {
				with := insecure.NewCredentials()
				if secure != nil {
					with = credentials.NewTLS(&tls.Config{InsecureSkipVerify: true}) // the certificate is not under test
				}
				conn := testkit.Value(grpc.NewClient("passthrough:"+serve(t, testService(withMetadata), secure), grpc.WithTransportCredentials(with)))(t)
				defer conn.Close()
				client := testgrpc.NewTestServiceClient(conn)
				ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
				defer cancel()
				for _, options := range [][]grpc.CallOption{nil, {grpc.UseCompressor("gzip")}} {
					interop.DoEmptyUnaryCall(ctx, client, options...)
					interop.DoLargeUnaryCall(ctx, client, options...)
					interop.DoClientStreaming(ctx, client, options...)
					interop.DoServerStreaming(ctx, client, options...)
					interop.DoPingPong(ctx, client, options...)
					interop.DoEmptyStream(ctx, client, options...)
					interop.DoTimeoutOnSleepingServer(ctx, client, options...)
					cancelAfterBegin(ctx, t, client, options...)
					interop.DoCancelAfterFirstResponse(ctx, client, options...)
					interop.DoStatusCodeAndMessage(ctx, client, options...)
					interop.DoSpecialStatusMessage(ctx, client, options...)
					if withMetadata {
						interop.DoCustomMetadata(ctx, client, options...)
					}
				}
				interop.DoUnimplementedMethod(ctx, conn)
				interop.DoUnimplementedService(ctx, testgrpc.NewUnimplementedServiceClient(conn))
			})
		}
	}
}
