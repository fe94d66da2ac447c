package proxy

import (
	"context"
	"fmt"
	"net"
	"runtime"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"

	"kvd/internal/testkit"
	"kvd/internal/transport/rpc"
)

// holdingMember is a member that passes its range requests to the test, and counts those that are
// canceled.
type holdingMember struct {
	calls    chan rpc.Responder
	canceled atomic.Int64
}

func (h *holdingMember) Cancel(error) { h.canceled.Add(1) }

// results is an rpc.ResponseHandler that passes errors on.
type results chan error

func (r results) HandleResponse(_ mem.BufferSlice, err error) { r <- err }
func (results) Flush()                                        {}

// throughProxy returns a proxy, the member behind it, and a client of the proxy. Neither server
// uses a goroutine per request.
func throughProxy(t *testing.T) (*Proxy, *holdingMember, *rpc.Client) {
	h := &holdingMember{calls: make(chan rpc.Responder, 1000)}
	member := rpc.NewServer(rpc.Options{Handlers: rpc.Handlers{rpc.Range: {
		Unary:  func(_ context.Context, m *rpc.Message) (*rpc.Message, error) { return m, nil },
		Inline: isInline,
		Start:  func(_ context.Context, _ []byte, to rpc.Responder) rpc.Canceler { h.calls <- to; return h },
	}}})
	behind, front := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t), testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	ended := make(chan error, 1)
	go func() { ended <- member.Run(t.Context(), []net.Listener{behind}) }()
	t.Cleanup(func() { <-ended })
	p, _ := serveProxy(t, Options{}, front, []string{behind.Addr().String()})
	testkit.Eventually(t, "the member is connected", func() bool { return p.Healthy() == 1 })
	client := rpc.NewClient(rpc.ClientOptions{Authority: "proxy", Dial: func(ctx context.Context) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", front.Addr().String())
	}})
	t.Cleanup(client.Close)
	testkit.Retry(t, "the client is connected", func(ctx context.Context) error { _, err := client.Connect(ctx); return err })
	return p, h, client
}

func TestPendingCallsNeedNoGoroutineAndPropagateCancellation(t *testing.T) {
	p, member, client := throughProxy(t)
	calls, ended, before := make([]rpc.Call, 500), make(results, 500), runtime.NumGoroutine()
	for i := range calls {
		client.Start(t.Context(), &calls[i], rpc.Range, []byte("request"), ended)
	}
	testkit.Eventually(t, "all are at the member", func() bool { return len(member.calls) == len(calls) })
	if more := runtime.NumGoroutine() - before; more > 50 {
		t.Errorf("%d calls take %d goroutines", len(calls), more)
	}
	for i := range calls {
		calls[i].Cancel(context.Canceled)
	}
	testkit.Eventually(t, "all calls are canceled on the member", func() bool { return int(member.canceled.Load()) == len(calls) })
	for range calls {
		(<-member.calls).Reply(nil, context.Canceled)
	}
	if reason := p.Endpoints()[0].Reason; reason == context.Canceled.Error() {
		t.Error("the member is blamed")
	}
}

func TestACallThroughAProxyAllocatesLittle(t *testing.T) {
	_, member, client := throughProxy(t)
	request, ended := []byte("request"), make(results, 1)
	resp := &rpc.Message{Data: mem.BufferSlice{mem.SliceBuffer("answer")}}
	allocations := testing.AllocsPerRun(300, func() {
		client.Start(t.Context(), new(rpc.Call), rpc.Range, request, ended)
		to := <-member.calls
		to.Reply(resp, nil)
		to.Flush()
		testkit.Must(t, <-ended)
	})
	if t.Log(allocations); allocations > 30 { // 20 were measured, and 23 with the race detector.
		t.Errorf("client, proxy and member allocate %.0f times", allocations)
	}
}

// A member may limit the streams per connection. Further watches would wait, and block all other
// requests.
func TestWatchesDoNotBlockCallsAtTheStreamLimit(t *testing.T) {
	t.Parallel()
	h := newHistory()
	member := startFake(t, h, grpc.MaxConcurrentStreams(3))
	_, conn := startProxy(t, Options{}, member)
	var all []*testWatch
	for i := range 8 {
		// Different tokens do not share a watch.
		ctx := metadata.AppendToOutgoingContext(t.Context(), "token", fmt.Sprint(i))
		s := testkit.Value(pb.NewWatchClient(conn).Watch(ctx))(t)
		testkit.Must(t, s.Send(createRequest(&pb.WatchCreateRequest{Key: []byte("k"), StartRevision: 1})))
		all = append(all, &testWatch{t: t, stream: s})
	}
	testkit.Eventually(t, "all are there", func() bool { return counted(member, func() int { return member.watches }) == len(all) })
	soon, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if _, err := pb.NewKVClient(conn).Put(soon, &pb.PutRequest{Key: []byte("k")}); err != nil {
		t.Fatal(err)
	}
	for _, w := range all {
		w.until(2)
	}
}
