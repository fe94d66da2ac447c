package api

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"kvd/internal/state/lease"
	"kvd/internal/testkit"
)

// renewalCounter counts the renewals that were served inline.
type renewalCounter struct {
	*fakeMember
	handedOver atomic.Int64
}

func (m *renewalCounter) RenewNow(ctx context.Context, ids []lease.ID, ttls []int64) (int, error) {
	if !bytes.Contains(debug.Stack(), []byte("http2.(*reader).read")) {
		m.handedOver.Add(1)
	}
	return m.fakeMember.RenewNow(ctx, ids, ttls)
}

func TestLeaderRenewsLeasesInline(t *testing.T) {
	m := &renewalCounter{fakeMember: newFakeMember(t)}
	conn, _ := servingMember(t, m.fakeMember, m, Options{}, nil)
	leases := pb.NewLeaseClient(conn)
	testkit.Value(leases.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: 7, TTL: 100}))(t)
	alive := testkit.Value(leases.LeaseKeepAlive(t.Context()))(t)
	handedOver := func() bool {
		before := m.handedOver.Load()
		testkit.Must(t, alive.Send(&pb.LeaseKeepAliveRequest{ID: 7}))
		if got := testkit.Value(alive.Recv())(t); got.ID != 7 || got.TTL != 100 {
			t.Fatalf("the answer is %v", got)
		}
		return m.handedOver.Load() > before
	}
	testkit.Eventually(t, "the handler waits for requests", func() bool { return !handedOver() })
	for i := range 100 {
		if handedOver() {
			t.Fatalf("renewal %d has woken another goroutine", i)
		}
	}
}

// An unknown lease takes the slow path, and the client reads nothing until its windows are full.
func TestRenewalResponsesKeepRequestOrder(t *testing.T) {
	leases := pb.NewLeaseClient(serve(t, newFakeMember(t), Options{}))
	const granted, requests = 20, 20_000
	for id := range int64(granted) {
		testkit.Value(leases.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: id + 1, TTL: 100}))(t)
	}
	request := func(i int64) (id, ttl int64) {
		if i%997 == 500 {
			return 1000 + i, 0
		}
		return i%granted + 1, 100
	}
	alive := testkit.Value(leases.LeaseKeepAlive(t.Context()))(t)
	for i := range int64(requests) {
		id, _ := request(i)
		testkit.Must(t, alive.Send(&pb.LeaseKeepAliveRequest{ID: id}))
	}
	testkit.Must(t, alive.CloseSend())
	for i := range int64(requests) {
		got := testkit.Value(alive.Recv())(t)
		if id, ttl := request(i); got.ID != id || got.TTL != ttl {
			t.Fatalf("request %d for lease %d is answered with %v", i, id, got)
		}
	}
	if _, err := alive.Recv(); !errors.Is(err, io.EOF) {
		t.Errorf("the stream ends with %v", err)
	}
}

// distantLeader is a leader whose renewals take as long as the function renew.
type distantLeader struct {
	fakePeers
	renew func(context.Context, lease.ID) (ttl int64)
}

func (l *distantLeader) Renew(ctx context.Context, _ []string, id lease.ID) (int64, error) {
	return l.renew(ctx, id), nil
}

// serveLeases serves a follower that has the leases 1 to n.
func serveLeases(t *testing.T, n int64, renew func(context.Context, lease.ID) int64) (pb.LeaseClient, *Server) {
	t.Helper()
	s := newFakeMember(t)
	s.join("a")
	s.leader.Store(uint64(idOf("a")))
	s.peers = &distantLeader{renew: renew}
	a := s.services(s, Options{RequestTimeout: time.Hour}, slog.New(slog.DiscardHandler))
	l := bufconn.Listen(1 << 20) // A socket would keep simulated time from passing.
	dial := func(ctx context.Context, _ string) (net.Conn, error) { return l.DialContext(ctx) }
	leases := pb.NewLeaseClient(servingOn(t, l, "passthrough:///member", s, a, grpc.WithContextDialer(dial)))
	for id := range n {
		testkit.Value(leases.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: id + 1, TTL: 100}))(t)
	}
	return leases, a
}

// requestRenewals opens a stream and sends the requests for the leases first to last.
func requestRenewals(t *testing.T, leases pb.LeaseClient, first, last int64) pb.Lease_LeaseKeepAliveClient {
	t.Helper()
	stream := testkit.Value(leases.LeaseKeepAlive(t.Context()))(t)
	for id := first; id <= last; id++ {
		testkit.Must(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: id}))
	}
	return stream
}

// Renewals take different times, so they complete out of order.
func TestAFollowerForwardsRenewalsConcurrentlyWithinALimit(t *testing.T) {
	const streams, each = 3, 500
	var mu sync.Mutex
	var running, peak int
	count := func(change int) {
		mu.Lock()
		defer mu.Unlock()
		running += change
		peak = max(peak, running)
	}
	leases, _ := serveLeases(t, streams*each, func(_ context.Context, id lease.ID) int64 {
		count(1)
		defer count(-1)
		time.Sleep(time.Duration(10+id%7) * time.Millisecond)
		return int64(id)
	})
	var all []pb.Lease_LeaseKeepAliveClient
	for i := range int64(streams) {
		all = append(all, requestRenewals(t, leases, i*each+1, (i+1)*each))
	}
	for i := range int64(streams * each) {
		if got := testkit.Value(all[i/each].Recv())(t); got.ID != i+1 || got.TTL != i+1 {
			t.Fatalf("the request for lease %d is answered with %v", i+1, got)
		}
	}
	mu.Lock()
	defer mu.Unlock()
	if peak <= streams || peak > maxConcurrentRenewals+streams {
		t.Errorf("%d streams have forwarded %d renewals at once", streams, peak)
	}
}

// Simulated time passes only while renewals wait for the leader, so it counts the round trips.
func TestAFollowerRenewsManyLeasesInFewRoundTrips(t *testing.T) {
	const count, roundTrip = 1500, 10 * time.Millisecond
	// A handshake is slow enough that the renewals behind it have to be repeated.
	for name, handshake := range map[string]time.Duration{"open connections": 0, "slow handshakes": 2 * maxRenewalAge} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				leases, _ := serveLeases(t, count, func(_ context.Context, id lease.ID) int64 {
					if id == 300 || id == 900 {
						time.Sleep(handshake)
					}
					time.Sleep(roundTrip)
					return 100
				})
				began := time.Now()
				stream := requestRenewals(t, leases, 1, count)
				for id := range int64(count) {
					if got := testkit.Value(stream.Recv())(t); got.ID != id+1 {
						t.Fatalf("the request for lease %d is answered with %v", id+1, got)
					}
				}
				if trips := int((time.Since(began) - 2*handshake) / roundTrip); trips > 40 {
					t.Errorf("%d renewals took %d round trips", count, trips)
				}
			})
		})
	}
}

func TestAStreamRenewsWhileOthersHoldAllSharedSlots(t *testing.T) {
	leases, a := serveLeases(t, 1, func(context.Context, lease.ID) int64 { return 100 })
	for range maxConcurrentRenewals {
		a.leases.renewalSlots <- struct{}{}
	}
	if got := renew(t, leases, 1); got.TTL != 100 {
		t.Errorf("the response is %v", got)
	}
}

func TestARenewalThatWaitedBehindASlowOneIsRepeated(t *testing.T) {
	var mu sync.Mutex
	renewedAt := map[lease.ID]time.Time{}
	const slow, last = 10, 20
	leases, _ := serveLeases(t, last, func(_ context.Context, id lease.ID) int64 {
		if id == 1 || id == slow { // The other requests queue up behind the first.
			time.Sleep(2 * maxRenewalAge)
		}
		mu.Lock()
		defer mu.Unlock()
		renewedAt[id] = time.Now()
		return 100
	})
	stream := requestRenewals(t, leases, 1, last)
	for id := range int64(last) {
		if got := testkit.Value(stream.Recv())(t); got.ID != id+1 {
			t.Fatalf("the request for lease %d is answered with %v", id+1, got)
		}
	}
	mu.Lock()
	defer mu.Unlock()
	if age := renewedAt[slow].Sub(renewedAt[last]); age > maxRenewalAge*3/2 {
		t.Errorf("the client was given a TTL that had begun %v earlier", age)
	}
}

func TestAFollowerDeniesALeaseThatTheLeaderRenewedOnlyIfItIsUpToDate(t *testing.T) {
	for _, stalled := range []bool{false, true} {
		s := newFakeMember(t)
		s.join("a")
		s.leader.Store(uint64(idOf("a")))
		s.peers = &distantLeader{renew: func(context.Context, lease.ID) int64 { return 100 }}
		m := slowApplier{s, make(chan struct{})}
		want := int64(100)
		if !stalled {
			close(m.applied)
			want = 0
		}
		conn, _ := servingMember(t, s, m, Options{}, nil)
		if got := renew(t, pb.NewLeaseClient(conn), 7); got.TTL != want {
			t.Errorf("stalled: %t; the response is %v, want a TTL of %d", stalled, got, want)
		}
	}
}

// oneConnection is a leader to which no second connection can be opened. As in net/http, canceling a
// request closes its connection.
type oneConnection struct {
	fakePeers
	busy, closed atomic.Bool
	failedDials  atomic.Int32
}

func (c *oneConnection) Renew(ctx context.Context, _ []string, _ lease.ID) (int64, error) {
	if c.closed.Load() || !c.busy.CompareAndSwap(false, true) {
		c.failedDials.Add(1)
		return 0, errors.New("no such host")
	}
	defer c.busy.Store(false)
	select {
	case <-time.After(20 * time.Millisecond):
		return 100, nil
	case <-ctx.Done():
		c.closed.Store(true)
		return 0, ctx.Err()
	}
}

func TestRenewalsContinueWhileNewConnectionsFail(t *testing.T) {
	const last = 64
	s := newFakeMember(t)
	s.join("a")
	s.leader.Store(uint64(idOf("a")))
	leader := &oneConnection{}
	s.peers = leader
	conn, _ := serving(t, s, Options{})
	leases := pb.NewLeaseClient(conn)
	for id := range int64(last) {
		testkit.Value(leases.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: id + 1, TTL: 100}))(t)
	}
	stream := requestRenewals(t, leases, 1, last)
	for id := range int64(last) {
		if got := testkit.Value(stream.Recv())(t); got.ID != id+1 || got.TTL != 100 {
			t.Fatalf("the request for lease %d is answered with %v", id+1, got)
		}
		if n := leader.failedDials.Load(); n > 4*last {
			t.Fatalf("the renewals compete for the connection: %d attempts have failed", n)
		}
	}
}
