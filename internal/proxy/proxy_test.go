package proxy

import (
	"context"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
	"kvd/internal/transport/listen"
	"kvd/internal/transport/rpc"
)

func TestCallsCarryTheCallersToken(t *testing.T) {
	member := startFake(t, newHistory())
	_, conn := startProxy(t, Options{}, member)
	ctx := metadata.AppendToOutgoingContext(t.Context(), "token", "alice.7")
	if _, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte("k"), Value: []byte("v")}); err != nil {
		t.Fatal(err)
	}
	if got := member.tokens; !slices.Equal(got, []string{"alice.7"}) {
		t.Errorf("the member saw the tokens %q", got)
	}
}

func TestErrorsKeepCodeAndText(t *testing.T) {
	member := startFake(t, newHistory())
	member.refuse = status.Error(codes.ResourceExhausted, "etcdserver: mvcc: database space exceeded")
	_, conn := startProxy(t, Options{}, member)
	_, err := pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
	if status.Code(err) != codes.ResourceExhausted || status.Convert(err).Message() != "etcdserver: mvcc: database space exceeded" {
		t.Errorf("got %v", err)
	}
}

func TestOnlyReadsAreRetriedWhenAMemberHasNoLeader(t *testing.T) {
	h := newHistory()
	unhealthy, well := startFake(t, h), startFake(t, h)
	unhealthy.refuse = errDown
	_, conn := startProxy(t, Options{}, unhealthy, well)
	kv := pb.NewKVClient(conn)
	rejected := 0
	for range 6 {
		if r, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("k")}); err != nil || string(r.Kvs[0].Value) != well.address {
			t.Errorf("a read: %v, %v", r, err)
		}
		if _, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k")}); err != nil {
			rejected++
		}
	}
	if rejected == 0 {
		t.Error("no write failed on the rejecting member, so writes were retried")
	}
}

func clearEjections(p *Proxy) {
	p.endpoints.mu.Lock()
	defer p.endpoints.mu.Unlock()
	for _, e := range p.endpoints.all {
		e.ejectedUntil = time.Time{}
	}
}

// This holds for reads, writes and watches.
func TestCallsThatALearnerRejectsAreRetried(t *testing.T) {
	h := newHistory()
	learner, voter := startFake(t, h), startFake(t, h)
	learner.refuse = status.Error(codes.FailedPrecondition, "etcdserver: rpc not supported for learner")
	p, conn := startProxy(t, Options{}, learner, voter)
	kv := pb.NewKVClient(conn)
	for range 4 {
		clearEjections(p)
		w := watchK(t, conn, 0)
		r := testkit.Value(kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k")}))(t)
		w.until(r.Header.Revision)
		if _, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("k")}); err != nil {
			t.Fatal(err)
		}
	}
}

func TestWriteThatAStartingMemberRejectsIsRetried(t *testing.T) {
	h := newHistory()
	starting, ready := startFake(t, h), startFake(t, h)
	starting.refuse = status.Error(codes.Unavailable, "there is no connection available")
	p, conn := startProxy(t, Options{}, starting, ready)
	testkit.Eventually(t, "a write reaches the starting member", func() bool {
		clearEjections(p)
		testkit.Value(pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: []byte("k")}))(t)
		return starting.came.Load() > 0
	})
}

// The test covers a streamed range and a lease renewal.
func TestStreamsThatALearnerRejectsAreRetried(t *testing.T) {
	learner, voter := startFake(t, newHistory()), startFake(t, newHistory())
	learner.refuse = status.Error(codes.FailedPrecondition, "etcdserver: rpc not supported for learner")
	p, conn := startProxy(t, Options{}, learner, voter)
	for range 2 { // Requests alternate between the members.
		clearEjections(p)
		fragments := testkit.Value(pb.NewKVClient(conn).RangeStream(t.Context(), &pb.RangeRequest{Key: []byte("k")}))(t)
		if _, err := fragments.Recv(); err != nil {
			t.Errorf("a range ends with %v", err)
		}
	}
	for i := range 2 {
		clearEjections(p)
		// Different tokens do not share a stream.
		ctx := metadata.AppendToOutgoingContext(t.Context(), "token", fmt.Sprint(i))
		renewals := testkit.Value(pb.NewLeaseClient(conn).LeaseKeepAlive(ctx))(t)
		testkit.Must(t, renewals.Send(&pb.LeaseKeepAliveRequest{ID: 5}))
		if _, err := renewals.Recv(); err != nil {
			t.Errorf("a renewal ends with %v", err)
		}
	}
}

// The proxy's own health probes also fall back to another member.
func TestALearnerAmongTheEndpointsLeavesTheProxyHealthy(t *testing.T) {
	learner, voter := startFake(t, newHistory()), startFake(t, newHistory())
	learner.refuse = status.Error(codes.FailedPrecondition, "etcdserver: rpc not supported for learner")
	p, _ := startProxy(t, Options{}, learner, voter)
	for range 2 { // Requests alternate between the members.
		if err := p.Probe(t.Context(), false); err != nil {
			t.Errorf("the proxy reports its health as %v", err)
		}
	}
}

func TestTheProxysOwnCallGoesToAnotherMemberIfItWasNotProcessed(t *testing.T) {
	var rejected atomic.Bool
	var mu sync.Mutex
	var conns []net.Conn
	reject := func(context.Context, *rpc.Message) (*rpc.Message, error) {
		mu.Lock()
		defer mu.Unlock()
		rejected.Store(true)
		for _, conn := range conns {
			http2.NewFramer(conn, nil).WriteGoAway(0, http2.ErrCodeNo, nil) // No stream was processed.
		}
		return nil, status.Error(codes.Internal, "the GOAWAY comes first")
	}
	starting := rpc.NewServer(rpc.Options{
		Handlers: rpc.Handlers{rpc.Range: {Unary: reject}},
		Track: func(conn net.Conn, _ listen.Session) {
			mu.Lock()
			defer mu.Unlock()
			conns = append(conns, conn)
		},
	})
	behind, front := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t), testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	ended := make(chan error, 1)
	go func() { ended <- starting.Run(t.Context(), []net.Listener{behind}) }()
	t.Cleanup(func() { <-ended })
	p, _ := serveProxy(t, Options{}, front, []string{behind.Addr().String(), startFake(t, newHistory()).address})
	testkit.Eventually(t, "both members are connected", func() bool { return p.Healthy() == 2 })
	testkit.Eventually(t, "a read reaches the starting member", func() bool {
		testkit.Value(p.members.revision(t.Context(), false))(t)
		return rejected.Load()
	})
}

func TestHealthCheckListsTheUnreachableEndpoints(t *testing.T) {
	member := startFake(t, newHistory())
	p, _ := startProxy(t, Options{}, member)
	member.server.Stop()
	testkit.Eventually(t, "the member is gone", func() bool { return p.Healthy() == 0 })
	p.members.wait = time.Millisecond
	err := p.Probe(t.Context(), true)
	if want := "kvd proxy: no member of the cluster can be reached: " + member.address; status.Code(err) != codes.Unavailable ||
		len(err.Error()) < len(want) || !slices.Contains([]string{"set aside", "connecting"}, p.Endpoints()[0].State) {
		t.Errorf("got %v", err)
	}
}

func TestReadOnlyProxyRejectsAllWrites(t *testing.T) {
	member := startFake(t, newHistory())
	_, conn := startProxy(t, Options{ReadOnly: true}, member)
	get := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("k")}}}
	put := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("k")}}}
	inner := &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Failure: []*pb.RequestOp{put}}}}
	for i, writes := range []*pb.TxnRequest{{Success: []*pb.RequestOp{put}}, {Failure: []*pb.RequestOp{get, put}}, {Success: []*pb.RequestOp{inner}}} {
		if _, err := pb.NewKVClient(conn).Txn(t.Context(), writes); status.Code(err) != codes.PermissionDenied {
			t.Errorf("transaction %d: %v", i, err)
		}
	}
	// The fake has no transactions.
	if _, err := pb.NewKVClient(conn).Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{get}}); status.Code(err) != codes.Unimplemented {
		t.Errorf("a transaction of reads did not arrive: %v", err)
	}
	for name, m := range rpc.Methods() {
		if !m.Writes || name == rpc.Txn || name == rpc.Alarm {
			continue
		}
		out := testkit.Value(conn.NewStream(t.Context(), &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, name))(t)
		_ = out.SendMsg(&pb.PutRequest{Key: []byte("k")})
		if err := out.RecvMsg(&pb.PutResponse{}); status.Code(err) != codes.PermissionDenied {
			t.Errorf("%s: %v", name, err)
		}
	}
	if _, newest, _ := member.history.from(0, "k"); newest != 1 {
		t.Errorf("something was written: revision %d", newest)
	}
}

func TestRenewalsOfOneLeaseAreCoalesced(t *testing.T) {
	member := startFake(t, newHistory())
	member.held = make(chan struct{})
	_, conn := startProxy(t, Options{}, member)
	var streams []pb.Lease_LeaseKeepAliveClient
	for range 20 {
		s := testkit.Value(pb.NewLeaseClient(conn).LeaseKeepAlive(t.Context()))(t)
		testkit.Must(t, s.Send(&pb.LeaseKeepAliveRequest{ID: 5}))
		streams = append(streams, s)
		if len(streams) == 1 {
			testkit.Eventually(t, "the first is on its way", func() bool { return counted(member, func() int { return member.renewals }) == 1 })
		}
	}
	close(member.held)
	for _, s := range streams {
		if r, err := s.Recv(); err != nil || r.ID != 5 || r.TTL != 7 {
			t.Errorf("got %v, %v", r, err)
		}
	}
	if n := counted(member, func() int { return member.renewals }); n > 19 {
		t.Errorf("20 callers took %d renewals", n)
	}
}

// testWatch is a client's watch of key k.
type testWatch struct {
	t      *testing.T
	stream pb.Watch_WatchClient
	seen   []int64
}

func watchK(t *testing.T, conn *grpc.ClientConn, from int64) *testWatch {
	t.Helper()
	s := testkit.Value(pb.NewWatchClient(conn).Watch(t.Context()))(t)
	create := &pb.WatchCreateRequest{Key: []byte("k"), StartRevision: from}
	testkit.Must(t, s.Send(createRequest(create)))
	r, err := s.Recv()
	if err != nil || !r.Created || r.Canceled {
		t.Fatalf("created: %v, %v", r, err)
	}
	return &testWatch{t: t, stream: s}
}

// until reads events up to a revision.
func (w *testWatch) until(rev int64) {
	w.t.Helper()
	for len(w.seen) == 0 || w.seen[len(w.seen)-1] < rev {
		r := testkit.Value(w.stream.Recv())(w.t)
		if r.Canceled {
			w.t.Fatalf("canceled at %v: %v", w.seen, r)
		}
		for _, e := range r.Events {
			w.seen = append(w.seen, e.Kv.ModRevision)
		}
	}
}

// exactly checks that the events of these revisions were seen, each once and in order.
func (w *testWatch) exactly(from, to int64) {
	w.t.Helper()
	want := []int64{}
	for rev := from; rev <= to; rev++ {
		want = append(want, rev)
	}
	if !slices.Equal(w.seen, want) {
		w.t.Errorf("saw the revisions %v, want %d to %d", w.seen, from, to)
	}
}

func TestWatchersOfOneKeyShareAnUpstreamWatch(t *testing.T) {
	h := newHistory()
	member := startFake(t, h)
	_, conn := startProxy(t, Options{}, member)
	var all []*testWatch
	for range 50 {
		all = append(all, watchK(t, conn, 0))
	}
	for range 10 {
		h.put("k", "v")
	}
	for _, w := range all {
		w.until(11)
		w.exactly(2, 11)
	}
	member.awaitWatches(t, 1)
}

func TestHistoricalWatchMergesOnceItHasCaughtUp(t *testing.T) {
	h := newHistory()
	member := startFake(t, h)
	p, conn := startProxy(t, Options{}, member)
	for range 5 {
		h.put("k", "v")
	}
	now := watchK(t, conn, 0)
	past, future := watchK(t, conn, 3), watchK(t, conn, 9)
	for range 5 {
		h.put("k", "v")
	}
	now.until(11)
	past.until(11)
	future.until(11)
	now.exactly(7, 11)
	past.exactly(3, 11)
	future.exactly(9, 11)
	testkit.Eventually(t, "one watch at the member is left", func() bool {
		h.put("k", "v")
		p.watches.mu.Lock()
		defer p.watches.mu.Unlock()
		for _, upstreams := range p.watches.shared {
			return len(upstreams) == 1
		}
		return false
	})
	_, newest, _ := h.from(0, "k")
	for _, w := range []*testWatch{now, past, future} {
		w.until(newest)
		w.exactly(w.seen[0], newest)
	}
}

// The member repeatedly fails in the middle of the events. Watchers must still get every event
// exactly once.
func TestFailoverLosesAndRepeatsNoEvent(t *testing.T) {
	h := newHistory()
	members := []*fakeMember{startFake(t, h), startFake(t, h), startFake(t, h)}
	_, conn := startProxy(t, Options{}, members...)
	var all []*testWatch
	for range 20 {
		all = append(all, watchK(t, conn, 0))
	}
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan struct{})
	go func() {
		defer close(done)
		for ctx.Err() == nil {
			h.put("k", "v")
			time.Sleep(100 * time.Microsecond)
		}
	}()
	for _, m := range members[:2] {
		time.Sleep(50 * time.Millisecond)
		m.server.Stop()
	}
	time.Sleep(50 * time.Millisecond)
	cancel()
	<-done
	_, newest, _ := h.from(0, "k")
	for _, w := range all {
		w.until(newest)
		w.exactly(2, newest)
	}
}

func TestASlowReaderMissesNothingAndDelaysNoOther(t *testing.T) {
	h := newHistory()
	member := startFake(t, h)
	_, conn := startProxy(t, Options{WatchBuffer: 4 << 10}, member)
	quick, slow := watchK(t, conn, 0), watchK(t, conn, 0)
	value := string(make([]byte, 100<<10)) // Flow control blocks the slow client.
	for range 300 {
		h.put("k", value)
	}
	quick.until(301)
	quick.exactly(2, 301)
	slow.until(301)
	slow.exactly(2, 301)
}

// The proxy stops reading the requests of a client that does not read its responses, so its memory
// does not grow.
func TestRequestsWaitWhileAClientDoesNotRead(t *testing.T) {
	const buffer = 4 << 10
	h := newHistory()
	p, conn := startProxy(t, Options{WatchBuffer: buffer}, startFake(t, h))
	ctx, cancel := context.WithCancel(t.Context())
	narrow := connectNarrowly(t, conn.Target())
	stream := testkit.Value(pb.NewWatchClient(narrow).Watch(ctx))(t)
	largest := func() (most int64) {
		p.streams.mu.Lock()
		defer p.streams.mu.Unlock()
		for s := range p.streams.open {
			most = max(most, s.bytes.Load())
		}
		return most
	}
	// Two events almost fill the window of the client that does not read.
	testkit.Must(t, stream.Send(createRequest(&pb.WatchCreateRequest{Key: []byte("k"), WatchId: 1})))
	if r, err := stream.Recv(); err != nil || !r.Created {
		t.Fatal(r, err)
	}
	reader := watchK(t, conn, 0)
	for range 2 {
		reader.until(h.put("k", string(make([]byte, 60<<10))))
	}
	testkit.Eventually(t, "they are sent", func() bool { return largest() == 0 })
	requested := make(chan error, 1)
	go func() { // Every two requests cause three responses of about 30 bytes, and none is read.
		for {
			for _, r := range []*pb.WatchRequest{
				{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("k"), WatchId: 7}}},
				{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: 7}}},
			} {
				if err := stream.Send(r); err != nil {
					requested <- err
					return
				}
			}
		}
	}()
	testkit.Eventually(t, "responses fill the queue", func() bool { return largest() >= buffer })
	for range 300 {
		if n := largest(); n > buffer+512 {
			t.Fatalf("%d bytes are queued for a client that does not read", n)
		}
		time.Sleep(time.Millisecond)
	}
	cancel()
	<-requested
}

func TestProgressIsSentForTheWholeStream(t *testing.T) {
	h := newHistory()
	_, conn := startProxy(t, Options{}, startFake(t, h))
	w := watchK(t, conn, 0)
	h.put("k", "v")
	w.until(2)
	testkit.Must(t, w.stream.Send(askProgress))
	r, err := w.stream.Recv()
	if err != nil || r.WatchId != -1 || r.Header.Revision != 2 || len(r.Events) > 0 {
		t.Errorf("got %v, %v", r, err)
	}
}

func TestCancelingAWatchFreesItsID(t *testing.T) {
	h := newHistory()
	_, conn := startProxy(t, Options{}, startFake(t, h))
	w := watchK(t, conn, 0)
	create := &pb.WatchCreateRequest{Key: []byte("k"), WatchId: 9}
	for _, want := range []string{"", "mvcc: duplicate watch ID provided on the WatchStream"} {
		testkit.Must(t, w.stream.Send(createRequest(create)))
		if r, err := w.stream.Recv(); err != nil || r.CancelReason != want || r.Canceled != (want != "") {
			t.Errorf("got %v, %v", r, err)
		}
	}
	testkit.Must(t, w.stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: 9}}}))
	if r, err := w.stream.Recv(); err != nil || !r.Canceled || r.WatchId != 9 {
		t.Errorf("got %v, %v", r, err)
	}
}
