package rpc

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
)

func messageOf(data []byte) *Message { return &Message{Data: mem.BufferSlice{mem.SliceBuffer(data)}} }

// pattern returns bytes in which any lost, duplicated or moved part is detectable.
func pattern(n int) []byte {
	b := make([]byte, n)
	for i := range b {
		b[i] = byte(i % 251)
	}
	return b
}

// sizedHandlers extends oddHandlers to respond with a requested number of bytes, or with status
// details.
func sizedHandlers() Handlers {
	h := oddHandlers()
	odd := h[HealthCheck].Unary
	h[HealthCheck] = Handler{Unary: func(ctx context.Context, request *Message) (*Message, error) {
		if size := Metadata(ctx, "size"); len(size) > 0 {
			n, err := strconv.Atoi(size[0])
			return messageOf(pattern(n)), err
		}
		if text := Metadata(ctx, "detail"); len(text) > 0 {
			s, _ := status.New(codes.Aborted, "see there").WithDetails(check(text[0]))
			return nil, s.Err()
		}
		return odd(ctx, request)
	}}
	return h
}

// onBothServers runs a test against this package's server and against grpc-go's. The test gets both
// a Client and a grpc-go client.
func onBothServers(t *testing.T, handlers Handlers, test func(t *testing.T, c *Client, theirs *grpc.ClientConn)) {
	l, other := newListener(t), grpcGo(handlers)
	go other.Serve(l)
	t.Cleanup(other.Stop)
	own := run(t, NewServer(Options{Handlers: handlers, MaxMessage: oddMax}), newListener(t))
	for name, address := range map[string]string{"grpc-go": l.Addr().String(), "own": own} {
		t.Run(name, func(t *testing.T) {
			c := NewClient(ClientOptions{Authority: address, Dial: func(ctx context.Context) (net.Conn, error) {
				return new(net.Dialer).DialContext(ctx, "tcp", address)
			}})
			defer c.Close()
			testkit.Retry(t, "it is connected", func(ctx context.Context) error { _, err := c.Connect(ctx); return err })
			test(t, c, connect(t, address, grpc.WithDefaultCallOptions(grpc.ForceCodecV2(Codec{}), grpc.MaxCallRecvMsgSize(math.MaxInt32))))
		})
	}
}

func TestClientResultsMatchGRPCGo(t *testing.T) {
	type requested struct {
		name     string
		bytes    int
		metadata []string
	}
	calls := []requested{
		{HealthCheck, 0, nil},
		{HealthCheck, 16<<10 - messageHeaderLen, nil},
		{HealthCheck, oddMax, nil},
		{HealthCheck, 6 << 20, nil}, // rejected while it is being sent
		{"/no.Such/Method", 1, nil},
		{HealthCheck, 1, []string{"fail-bin", "100% \x00 wrong: ä\n"}},
		{HealthCheck, 1, []string{"fail-bin", strings.Repeat("in several frames ", 5000)}},
		{HealthCheck, 1, []string{"detail", "of it", "z", "1", "a", "2", "a", "3"}},
		{HealthCheck, 1, []string{"no good", "1"}},
	}
	for _, n := range []int{chunkBytes - 1, chunkBytes, chunkBytes + 1, 2*responseWindow + 7} {
		calls = append(calls, requested{HealthCheck, 1, []string{"size", strconv.Itoa(n)}})
	}
	onBothServers(t, sizedHandlers(), func(t *testing.T, c *Client, theirs *grpc.ClientConn) {
		for i, call := range calls {
			ctx := metadata.AppendToOutgoingContext(t.Context(), call.metadata...)
			var got, want Message
			is := status.Convert(c.Invoke(ctx, call.name, messageOf(pattern(call.bytes)), &got))
			should := status.Convert(theirs.Invoke(ctx, call.name, messageOf(pattern(call.bytes)), &want))
			if is.Code() != should.Code() || is.Message() != should.Message() || len(is.Details()) != len(should.Details()) || !bytes.Equal(got.Take(), want.Take()) {
				t.Errorf("call %d: %.200v, want %.200v", i, is, should)
			}
		}
	})
}

func TestClientContextCancelsTheCallOnBothSides(t *testing.T) {
	began, ended := make(chan bool), make(chan bool)
	waits := Handlers{HealthCheck: {Unary: func(ctx context.Context, _ *Message) (*Message, error) {
		deadline, ok := ctx.Deadline()
		began <- ok && time.Until(deadline) > 30*time.Minute && time.Until(deadline) <= time.Hour+time.Second
		<-ctx.Done()
		ended <- true
		return nil, ctx.Err()
	}}}
	onBothServers(t, waits, func(t *testing.T, c *Client, _ *grpc.ClientConn) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		failed := make(chan error, 1)
		go func() { failed <- c.Invoke(ctx, HealthCheck, check(""), &Message{}) }()
		if !testkit.Receive(t, "the call", began) {
			t.Error("the server does not know the deadline")
		}
		cancel()
		testkit.Receive(t, "its end", ended)
		if err := <-failed; status.Code(err) != codes.Canceled {
			t.Errorf("it ends with %v", err)
		}
	})
}

func TestClientStreamsCarryMoreThanTheirWindows(t *testing.T) {
	onBothServers(t, echo(), func(t *testing.T, c *Client, _ *grpc.ClientConn) {
		const messages = 300
		all := pattern(oddMax)
		sent := func(i int) []byte { return all[:i*7919%oddMax] }
		var streams sync.WaitGroup
		for range 3 {
			s := testkit.Value(c.NewStream(t.Context(), bothWays, Watch))(t)
			streams.Go(func() {
				for i := range messages {
					s.SendMsg(messageOf(sent(i)))
				}
				s.CloseSend()
			})
			streams.Go(func() {
				header, _ := s.Header()
				for i := range messages {
					var m Message
					if err := s.RecvMsg(&m); err != nil || !bytes.Equal(m.Take(), sent(i)) {
						t.Errorf("message %d is another: %v", i, err)
						return
					}
				}
				err := s.RecvMsg(&healthpb.HealthCheckRequest{})
				if got := fmt.Sprint(header, s.Trailer()); !errors.Is(err, io.EOF) || got != fmt.Sprint(metadata.Pairs("name", "echo"), metadata.Pairs("end", "of echo")) {
					t.Errorf("it ends with %v, %s", err, got)
				}
			})
		}
		streams.Wait()
	})
}

func TestTimeoutEncodingRoundTrips(t *testing.T) {
	for _, d := range []time.Duration{-time.Second, 1, time.Second, 100 * time.Second, 1000 * time.Hour, math.MaxInt64} {
		if got, err := parseTimeout(formatTimeout(d)); err != nil || got < d || got <= 0 || got-max(d, 0) > max(d/1e4, time.Microsecond) {
			t.Errorf("%v is read as %v, %v", d, got, err)
		}
	}
}
