package rpc

import (
	"bytes"
	"context"
	"net"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	"kvd/internal/limit/admission"
	"kvd/internal/testkit"
)

// slowServer takes one second for each large request. It runs in memory, for use with synctest.
type slowServer struct {
	*bufconn.Listener
	requests      *admission.RequestBudget
	running, most atomic.Int64 // bytes of the requests in handlers
}

func newSlowServer(t *testing.T, limits admission.RequestLimits) *slowServer {
	s := &slowServer{Listener: bufconn.Listen(256 << 10), requests: admission.NewRequestBudget(limits)}
	handlers := echo()
	handlers[HealthCheck] = Handler{Unary: func(_ context.Context, request *Message) (*Message, error) {
		if n := int64(len(request.Take())); n > admission.MaxSmallRequestBytes {
			now := s.running.Add(n)
			for most := s.most.Load(); now > most && !s.most.CompareAndSwap(most, now); {
				most = s.most.Load()
			}
			time.Sleep(time.Second)
			s.running.Add(-n)
		}
		return request, nil
	}}
	t.Cleanup(func() {
		if used, waiting := s.requests.Used(), s.requests.Waiting(); used != 0 || waiting != 0 {
			t.Errorf("%d bytes still count, and %d requests wait", used, waiting)
		}
	})
	run(t, NewServer(Options{Handlers: handlers, Memory: admission.Memory{Requests: s.requests}}), s)
	return s
}

func (s *slowServer) connect(t *testing.T) *grpc.ClientConn {
	return connect(t, "memory", grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return s.DialContext(ctx) }))
}

func sendBytes(ctx context.Context, conn *grpc.ClientConn, n int, opts ...grpc.CallOption) error {
	return conn.Invoke(ctx, HealthCheck, check(strings.Repeat("x", n)), &healthpb.HealthCheckRequest{}, opts...)
}

func TestRequestsOverBudgetWaitAndAreNotRejected(t *testing.T) {
	for name, load := range map[string]struct{ connections, calls, size int }{
		"one connection":   {1, 100, 200_000},
		"some connections": {4, 25, 200_000},
		"many connections": {40, 1, 500_000},
		"short requests":   {2, 200, 30_000},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newSlowServer(t, admission.RequestLimits{Admitted: 2 << 20, Buffered: 4 << 20})
				var calls sync.WaitGroup
				for range load.connections {
					conn := s.connect(t)
					for range load.calls {
						calls.Go(func() {
							if err := sendBytes(t.Context(), conn, load.size); err != nil {
								t.Error(err)
							}
						})
					}
				}
				synctest.Wait()
				began := time.Now()
				if err := sendBytes(t.Context(), s.connect(t), 10_000); err != nil || time.Since(began) > 0 || s.requests.Waiting() == 0 {
					t.Errorf("beside %d requests that wait, a small one takes %v: %v", s.requests.Waiting(), time.Since(began), err)
				}
				calls.Wait()
				if most := s.most.Load(); most > 2<<20 || most < 1<<20 {
					t.Errorf("handlers had %d bytes at once", most)
				}
			})
		})
	}
}

func TestWaitingRequestsDoNotBlockTheirConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSlowServer(t, admission.RequestLimits{Admitted: 1 << 20})
		conn := s.connect(t)
		stream := testkit.Value(conn.NewStream(t.Context(), bothWays, Watch))(t)
		exchange := func(n int) {
			testkit.Must(t, stream.SendMsg(check(strings.Repeat("x", n))))
			testkit.Must(t, stream.RecvMsg(&healthpb.HealthCheckRequest{}))
		}
		exchange(100_000) // The window for this message is not returned yet.
		var calls sync.WaitGroup
		calls.Go(func() { testkit.Must(t, sendBytes(t.Context(), conn, 700_000)) })
		synctest.Wait()
		canceled, cancel := context.WithCancel(t.Context())
		late, stop := context.WithTimeout(t.Context(), time.Second/2)
		defer stop()
		for ctx, want := range map[context.Context]codes.Code{canceled: codes.Canceled, late: codes.DeadlineExceeded, t.Context(): codes.OK} {
			calls.Go(func() {
				if err := sendBytes(ctx, conn, 2_000_000); status.Code(err) != want {
					t.Errorf("got %v, want %v", err, want)
				}
			})
		}
		synctest.Wait()
		began := time.Now()
		exchange(2_000_000)
		testkit.Must(t, sendBytes(t.Context(), conn, 10_000))
		if time.Since(began) > 0 || s.requests.Waiting() != 3 {
			t.Errorf("beside %d requests that wait, others take %v", s.requests.Waiting(), time.Since(began))
		}
		cancel()
		calls.Wait()
	})
}

func TestCompressedRequestsAreChargedTheirDecompressedSize(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSlowServer(t, admission.RequestLimits{Admitted: 1 << 20})
		conn := s.connect(t)
		var calls sync.WaitGroup
		for range 8 {
			calls.Go(func() { testkit.Must(t, sendBytes(t.Context(), conn, 300_000, grpc.UseCompressor(gzip.Name))) })
		}
		if calls.Wait(); s.most.Load() > 1<<20 {
			t.Errorf("handlers had %d bytes at once", s.most.Load())
		}
	})
}

func TestIncompleteMessageIsEvictedAndOthersContinue(t *testing.T) {
	for name, tc := range map[string]struct {
		method string
		limits admission.RequestLimits
		code   codes.Code
	}{
		"admitted, and another waits": {HealthCheck, admission.RequestLimits{Admitted: 400 << 10}, codes.ResourceExhausted},
		"of a stream":                 {Watch, admission.RequestLimits{Buffered: 20 << 10}, codes.Unavailable},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				conn := testkit.Value(newSlowServer(t, tc.limits).Dial())(t)
				defer conn.Close()
				conn.Write([]byte(http2.ClientPreface))
				f := http2.NewFramer(conn, conn)
				f.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
				f.WriteSettings()
				var head bytes.Buffer
				encoder := hpack.NewEncoder(&head)
				call := func(stream uint32, method string, length byte, sent int) { // length is in units of 64 KiB.
					head.Reset()
					for _, h := range [][2]string{{":method", "POST"}, {":scheme", "http"}, {":path", method}, {":authority", "x"}, {"content-type", "application/grpc"}} {
						encoder.WriteField(hpack.HeaderField{Name: h[0], Value: h[1]})
					}
					f.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: head.Bytes(), EndHeaders: true})
					f.WriteData(stream, length == 0, append([]byte{0, 0, length, 0, 0}, make([]byte, sent)...))
				}
				call(1, tc.method, 4, 16000)
				call(3, tc.method, 4, 16000)
				call(5, HealthCheck, 0, 0)
				for statuses := map[uint32]string{}; len(statuses) < 2; {
					h, ok := testkit.Value(f.ReadFrame())(t).(*http2.MetaHeadersFrame)
					if !ok || !h.StreamEnded() {
						continue
					}
					for _, field := range h.Fields {
						if field.Name == "grpc-status" {
							statuses[h.StreamID] = field.Value
						}
					}
					if want := map[uint32]string{1: strconv.Itoa(int(tc.code)), 5: "0"}[h.StreamID]; statuses[h.StreamID] != want {
						t.Fatalf("stream %d ends with %v", h.StreamID, h.Fields)
					}
				}
			})
		})
	}
}
