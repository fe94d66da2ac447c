package rpc

import (
	"context"
	"math/rand/v2"
	"net"
	"os"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"

	"kvd/internal/limit/admission"
	"kvd/internal/testkit"
)

// soakEnv sets how long TestClientChurnMixesUpNoResponseAndLeaksNothing runs. The default is one second for each entry of
// servedIn.
const soakEnv = "KVD_RPC_SOAK"

// servedIn lists the ways to serve a unary request, keyed by the goroutine that responds.
var servedIn = map[string]func(Handler) Handler{
	"a goroutine of its own":  func(h Handler) Handler { return Handler{Unary: h.Unary} },
	"the reading goroutine":   func(h Handler) Handler { return Handler{Unary: h.Unary, Inline: always} },
	"started, and by another": func(h Handler) Handler { return Handler{Unary: h.Unary, Inline: always, Start: startLater(h)} },
}

func always([]byte) bool { return true }

// startLater returns a Handler.Start that always responds from another goroutine.
func startLater(h Handler) func(context.Context, []byte, Responder) Canceler {
	return func(ctx context.Context, request []byte, to Responder) Canceler {
		canceled := make(canceler, 1)
		go func() {
			if m, err := h.Unary(ctx, &Message{Data: mem.BufferSlice{mem.SliceBuffer(request)}}); err != nil {
				to.Reply(nil, err)
			} else {
				to.Encode(encoded(m.Take()))
			}
			if len(request)%2 == 0 {
				to.Flush()
			} else {
				to.FlushNow()
			}
			select {
			case err := <-canceled:
				if err == nil {
					panic("canceled without a reason")
				}
			default:
			}
		}()
		return canceled
	}
}

// encoded is an Encoder of bytes.
type encoded []byte

func (e encoded) Size() int                { return len(e) + 10 }
func (e encoded) AppendTo(b []byte) []byte { return append(b, e...) }

type canceler chan error

func (c canceler) Cancel(why error) { c <- why } // blocks if it is called twice

// Clients send requests of all kinds, which they cancel, let time out or abort, over connections
// that stall and break. Every response must match its request, and nothing may leak.
func TestClientChurnMixesUpNoResponseAndLeaksNothing(t *testing.T) {
	long := time.Second
	if v := os.Getenv(soakEnv); v != "" {
		var err error
		if long, err = time.ParseDuration(v); err != nil {
			t.Fatalf("%s: %v", soakEnv, err)
		}
		long /= time.Duration(len(servedIn))
	}
	for _, served := range servedIn {
		before := runtime.NumGoroutine()
		handlers := echo()
		handlers[HealthCheck] = served(handlers[HealthCheck])
		// small, so that many requests wait
		memory := admission.Memory{Requests: admission.NewRequestBudget(admission.RequestLimits{Admitted: 256 << 10})}.Complete()
		server := newTransport(Options{Handlers: handlers, MaxMessage: 4 << 20, MaxStreams: 20, TryWriter: halfWriter, Memory: memory})
		l := newListener(t)
		var running sync.WaitGroup
		running.Go(func() {
			if err := server.serve(l); err != nil {
				t.Error(err)
			}
		})
		ctx, cancel := context.WithTimeout(t.Context(), long)
		var clients sync.WaitGroup
		for i := range 4 {
			clients.Go(func() {
				for ctx.Err() == nil {
					churn(t, l.Addr().String(), i%2 == 0)
				}
			})
		}
		clients.Wait()
		cancel()
		late := time.AfterFunc(time.Minute, server.close)
		server.stop()
		if !late.Stop() {
			t.Error("the server is still running")
		}
		running.Wait()
		testkit.Eventually(t, "its goroutines to end", func() bool { return runtime.NumGoroutine() <= before })
		if requests, responses := memory.Requests.Used(), memory.Responses.Used(); requests != 0 || responses != 0 {
			t.Errorf("%d bytes of requests and %d of responses are still charged", requests, responses)
		}
	}
}

// halfWriter is a TryWriter that writes only half of each buffer.
func halfWriter(conn net.Conn) func([]byte) int {
	return func(b []byte) int {
		n, _ := conn.Write(b[:len(b)/2])
		return n
	}
}

// flakyConn stalls occasionally, and is reset at a random time.
type flakyConn struct{ *net.TCPConn }

func dialFlaky(ctx context.Context, address string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	c := flakyConn{conn.(*net.TCPConn)}
	time.AfterFunc(time.Duration(rand.IntN(100))*time.Millisecond, func() {
		c.SetLinger(0) // The server sees a reset.
		c.Close()
	})
	return c, nil
}

func (c flakyConn) Read(b []byte) (int, error) {
	if rand.IntN(20) == 0 {
		time.Sleep(time.Duration(rand.IntN(60)) * time.Millisecond) // This may stall the server's reader.
	}
	return c.TCPConn.Read(b)
}

func (c flakyConn) Write(b []byte) (int, error) {
	if n := len(b) / 2; rand.IntN(20) == 0 && n > 0 { // Delay a part of a frame.
		if n, err := c.TCPConn.Write(b[:n]); err != nil {
			return n, err
		}
		time.Sleep(time.Duration(rand.IntN(60)) * time.Millisecond)
		more, err := c.TCPConn.Write(b[n:])
		return n + more, err
	}
	return c.TCPConn.Write(b)
}

// churn sends several concurrent requests on a connection, and closes it before the last ones
// complete.
func churn(t *testing.T, address string, rough bool) {
	options := []grpc.DialOption{grpc.WithTransportCredentials(insecure.NewCredentials())}
	if rough {
		options = append(options, grpc.WithContextDialer(dialFlaky))
	}
	conn, err := grpc.NewClient("passthrough:"+address, options...)
	if err != nil {
		t.Error(err)
		return
	}
	var calls sync.WaitGroup
	defer calls.Wait()
	var closed atomic.Bool
	defer func() { closed.Store(true); conn.Close() }()
	for i := range 60 {
		calls.Go(func() {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			if i%5 == 0 {
				time.AfterFunc(time.Duration(rand.IntN(2000))*time.Microsecond, cancel)
			}
			if i%7 == 0 {
				ctx, cancel = context.WithTimeout(ctx, time.Duration(rand.IntN(2000))*time.Microsecond)
				defer cancel()
			}
			text := strings.Repeat(string(rune('a'+i%26)), rand.IntN(1<<rand.IntN(20)))
			var out healthpb.HealthCheckRequest
			var err error
			if i%3 > 0 {
				err = conn.Invoke(ctx, HealthCheck, check(text), &out)
			} else {
				err = echoOnStream(ctx, conn, text, &out)
			}
			switch status.Code(err) {
			case codes.OK:
				if out.Service != text {
					t.Errorf("%d bytes come back as %d", len(text), len(out.Service))
				}
			case codes.Canceled, codes.DeadlineExceeded:
			default:
				if status.Code(err) == codes.Unavailable && (rough || closed.Load()) {
					return // The client generated this error itself.
				}
				t.Errorf("a call ends with %v", err)
			}
		})
	}
	time.Sleep(time.Duration(rand.IntN(50)) * time.Millisecond)
}

// echoOnStream sends a message on a stream and receives its echo, three times.
func echoOnStream(ctx context.Context, conn *grpc.ClientConn, text string, out *healthpb.HealthCheckRequest) error {
	s, err := conn.NewStream(ctx, bothWays, Watch)
	if err != nil {
		return err
	}
	for range 3 {
		if err := s.SendMsg(check(text)); err != nil {
			return s.RecvMsg(out) // RecvMsg returns the cause.
		}
		if err := s.RecvMsg(out); err != nil {
			return err
		}
	}
	return s.CloseSend()
}
