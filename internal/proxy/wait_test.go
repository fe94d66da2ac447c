package proxy

import (
	"context"
	"log/slog"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
)

// startWithoutMembers starts a proxy that knows no member and has a short dial timeout.
func startWithoutMembers(t *testing.T, o Options) (*Proxy, *grpc.ClientConn) {
	t.Helper()
	o.Refresh, o.DialTimeout, o.Grace = time.Hour, time.Millisecond, time.Second
	gone := "http://" + testkit.FreeAddress(t)
	p := New(o, Dependencies{Finder: Fixed(gone), Log: slog.New(slog.DiscardHandler), Metrics: NewMetrics(prometheus.NewRegistry())})
	l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	ended := make(chan error, 1)
	go func() { ended <- p.Run(t.Context(), l) }()
	t.Cleanup(func() { testkit.Must(t, <-ended) })
	testkit.Eventually(t, "discovery has run", func() bool { return len(p.Endpoints()) == 1 })
	return p, connectNarrowly(t, l.Addr().String())
}

// Calls without a deadline succeed when a member appears.
func TestCallsWaitForAMemberUntilTheirDeadline(t *testing.T) {
	for _, o := range []Options{{}, {Ordered: true}} {
		p, conn := startWithoutMembers(t, o)
		kv, ctx := pb.NewKVClient(conn), limitedContext(t)
		var calls sync.WaitGroup
		for what, call := range map[string]func() error{
			"a write": func() error { _, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("k")}); return err },
			"a read":  func() error { _, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte("k")}); return err },
			"a streamed range": func() error {
				s, err := kv.RangeStream(ctx, &pb.RangeRequest{Key: []byte("k")})
				if err == nil {
					_, err = s.Recv()
				}
				return err
			},
			"a renewal": func() error {
				s, err := pb.NewLeaseClient(conn).LeaseKeepAlive(ctx)
				if err == nil {
					_ = s.Send(&pb.LeaseKeepAliveRequest{ID: 5}) // Recv returns the error.
					_, err = s.Recv()
				}
				return err
			},
		} {
			calls.Go(func() {
				if err := call(); err != nil {
					t.Errorf("%s failed: %v", what, err)
				}
			})
		}
		soon, cancel := context.WithTimeout(ctx, 300*time.Millisecond)
		_, err := kv.Put(soon, &pb.PutRequest{Key: []byte("abandoned")})
		cancel()
		if status.Code(err) != codes.DeadlineExceeded {
			t.Errorf("a call with a deadline ended with %v", err)
		}
		member := startFake(t, newHistory())
		member.setRevision(10) // An ordered read must not be behind the writes.
		p.endpoints.replace([]string{member.address})
		calls.Wait()
	}
}

func TestAWriteWaitsForTheOnlyMemberToStart(t *testing.T) {
	member := startFake(t, newHistory())
	member.refuse = status.Error(codes.Unavailable, "there is no connection available")
	_, conn := startProxy(t, Options{}, member)
	wrote := make(chan error, 1)
	go func() {
		_, err := pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
		wrote <- err
	}()
	testkit.Eventually(t, "the write is repeated or fails", func() bool { return member.came.Load() > 1 || len(wrote) > 0 })
	member.mu.Lock()
	member.refuse = nil
	member.mu.Unlock()
	testkit.Must(t, <-wrote)
}

func TestWaitingCallsAreLimitedByTheMemoryForOpenRequests(t *testing.T) {
	_, conn := startWithoutMembers(t, Options{OpenRequestBytes: 256 << 10})
	ctx, cancel := context.WithCancel(limitedContext(t))
	const calls = 500
	failed := make(chan error, calls)
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel()
	for range calls {
		running.Go(func() {
			_, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte("k")})
			failed <- err
		})
	}
	if err := <-failed; status.Code(err) != codes.Unavailable || !strings.Contains(err.Error(), "REFUSED_STREAM") {
		t.Errorf("the first call ended with %v", err)
	}
}

func TestWaitingRenewalsAreDroppedWithTheirClient(t *testing.T) {
	p, conn := startWithoutMembers(t, Options{CheckInterval: 20 * time.Millisecond})
	renew := func(ctx context.Context, lease int64) pb.Lease_LeaseKeepAliveClient {
		s := testkit.Value(pb.NewLeaseClient(conn).LeaseKeepAlive(ctx))(t)
		testkit.Must(t, s.Send(&pb.LeaseKeepAliveRequest{ID: lease}))
		return s
	}
	awaitWaiting := func(n int) {
		t.Helper()
		testkit.Eventually(t, "the expected renewals wait", func() bool {
			s := p.renewals.acquire("")
			defer p.renewals.release(s)
			p.renewals.mu.Lock()
			defer p.renewals.mu.Unlock()
			s.mu.Lock()
			defer s.mu.Unlock()
			return len(s.leases) == n && s.users == n+1
		})
	}
	ctx, leave := context.WithCancel(t.Context())
	defer leave()
	renew(t.Context(), 1)
	renew(ctx, 2)
	testkit.Must(t, renew(ctx, 3).CloseSend()) // as the JSON gateway does
	awaitWaiting(3)
	leave()
	awaitWaiting(1)
}
