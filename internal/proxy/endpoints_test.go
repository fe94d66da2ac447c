package proxy

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

// recordingFinder is a Finder that records when it is called.
type recordingFinder struct {
	mu   sync.Mutex
	urls []string
	err  error
	at   []time.Time
}

func (f *recordingFinder) Find(context.Context) ([]string, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.at = append(f.at, time.Now())
	return slices.Clone(f.urls), f.err
}

func (f *recordingFinder) set(err error, urls ...string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.urls, f.err, f.at = urls, err, nil
}

// times returns the times of the calls since the result was last set.
func (f *recordingFinder) times() []time.Time {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.at)
}

// Known members are kept while discovery fails.
func TestDiscoveryRunsAtTheRefreshInterval(t *testing.T) {
	const interval = 50 * time.Millisecond
	one, two := startFake(t, newHistory()), startFake(t, newHistory())
	f := &recordingFinder{urls: []string{one.address}}
	p := New(Options{Refresh: interval, DialTimeout: time.Second, Grace: time.Second},
		Dependencies{Finder: f.Find, Log: slog.New(slog.DiscardHandler), Metrics: NewMetrics(prometheus.NewRegistry())})
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- p.Run(ctx) }()
	defer func() { cancel(); <-ended }()
	testkit.Eventually(t, "discovery has run five times", func() bool { return len(f.times()) >= 5 })
	at := f.times()
	for i := 1; i < len(at); i++ {
		if gap := at[i].Sub(at[i-1]); gap < interval {
			t.Errorf("discovery ran again after %s", gap)
		}
	}
	known := func(want ...string) bool {
		var urls []string
		for _, e := range p.Endpoints() {
			urls = append(urls, e.URL)
		}
		slices.Sort(want)
		slices.Sort(urls)
		return slices.Equal(urls, want)
	}
	f.set(nil, one.address, two.address)
	testkit.Eventually(t, "the second member is known", func() bool { return known(one.address, two.address) })
	f.set(errors.New("no member responds"))
	testkit.Eventually(t, "no member responds", func() bool { return len(f.times()) >= 3 })
	if !known(one.address, two.address) {
		t.Errorf("what was known is forgotten: %v", p.Endpoints())
	}
	f.set(nil, two.address)
	testkit.Eventually(t, "the first member is gone", func() bool { return known(two.address) })
}

// This holds regardless of the refresh interval.
func TestDiscoveryRunsEverySecondWhileNoMemberIsKnown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &recordingFinder{err: errors.New("no member responds")}
		p := New(Options{Refresh: time.Hour, Grace: time.Second},
			Dependencies{Finder: f.Find, Log: slog.New(slog.DiscardHandler), Metrics: NewMetrics(prometheus.NewRegistry())})
		ctx, cancel := context.WithTimeout(t.Context(), 2500*time.Millisecond)
		defer cancel()
		began := time.Now()
		testkit.Must(t, p.Run(ctx))
		want := []time.Time{began, began.Add(time.Second), began.Add(2 * time.Second)}
		if got := f.times(); !slices.EqualFunc(got, want, time.Time.Equal) {
			t.Errorf("discovery ran at %v, want %v", got, want)
		}
	})
}

// An endpoint is ejected only if there is another one.
func TestAnEndpointThatFailedIsEjectedForTheFailureWait(t *testing.T) {
	const wait = 300 * time.Millisecond
	unhealthy, well := startFake(t, newHistory()), startFake(t, newHistory())
	es := newEndpoints(Options{FailureWait: wait}, Dependencies{Log: slog.New(slog.DiscardHandler)})
	defer es.close()
	es.replace([]string{unhealthy.address, well.address})
	testkit.Eventually(t, "both are connected", func() bool { return es.healthy() == 2 })
	failed := es.pick(nil)
	before := time.Now()
	es.eject(failed, errors.New("it did not respond"))
	if states := es.states(); !slices.ContainsFunc(states, func(e Endpoint) bool {
		return e.URL == failed.url && e.State == "set aside" && e.Reason == "it did not respond"
	}) && time.Since(before) < wait {
		t.Errorf("the endpoints are %v", states)
	}
	for time.Since(before) < wait {
		if e := es.pick(nil); e == failed && time.Since(before) < wait {
			t.Fatalf("it is used again after %s", time.Since(before))
		}
		time.Sleep(time.Millisecond)
	}
	testkit.Eventually(t, "it is used again", func() bool { return es.pick(nil) == failed })

	es.eject(failed, errors.New("once more"))
	es.replace([]string{failed.url})
	if es.pick(nil) != failed {
		t.Error("the only one is not used as it is set aside")
	}
}

// The proxy closes a stream that its client has not read within the stall timeout.
func TestUnreadWatchStreamIsClosed(t *testing.T) {
	t.Parallel()
	h := newHistory()
	const stall = 5 * time.Second // A busy machine may stall the reading client for a while.
	p, conn := startProxy(t, Options{WatchBuffer: 4 << 10, WatchStall: stall}, startFake(t, h))
	read, unread := watchK(t, conn, 0), watchK(t, conn, 0)
	value := string(make([]byte, 100<<10))
	for range 300 { // more than the flow-control window, in one message per event
		read.until(h.put("k", value))
	}
	testkit.Eventually(t, "the stream is ended", func() bool {
		p.streams.mu.Lock()
		defer p.streams.mu.Unlock()
		return len(p.streams.open) == 1
	})
	for {
		_, err := unread.stream.Recv()
		if err == nil {
			continue // messages that were in flight
		}
		if status.Code(err) != codes.Unavailable {
			t.Errorf("ended by %v", err)
		}
		break
	}
	h.put("k", "last")
	read.until(302)
	read.exactly(2, 302)
}

// In-process requests share watches with external ones, and are served from the cache.
func TestInProcessCallsShareWatchesAndTheCache(t *testing.T) {
	h := newHistory()
	member := startFake(t, h)
	p, conn := startProxy(t, Options{CacheBytes: 1 << 20}, member)
	outside := watchK(t, conn, 0)
	s := testkit.Value(pb.NewWatchClient(p.Local()).Watch(t.Context()))(t)
	inside := testWatch{t: t, stream: s}
	testkit.Must(t, s.Send(createRequest(&pb.WatchCreateRequest{Key: []byte("k")})))
	if r, err := s.Recv(); err != nil || !r.Created {
		t.Fatalf("created: %v, %v", r, err)
	}
	for range 3 {
		h.put("k", "v")
	}
	for _, w := range []*testWatch{outside, &inside} {
		w.until(4)
		w.exactly(2, 4)
	}
	member.awaitWatches(t, 1)
	member.setRevision(4)
	testkit.Eventually(t, "a range is served without the member", func() bool {
		before := rangesAt(member)
		r, err := pb.NewKVClient(p.Local()).Range(t.Context(), &pb.RangeRequest{Key: []byte("k"), Serializable: true})
		return err == nil && r.Header.Revision == 4 && rangesAt(member) == before
	})
	renewals := testkit.Value(pb.NewLeaseClient(p.Local()).LeaseKeepAlive(t.Context()))(t)
	testkit.Must(t, renewals.Send(&pb.LeaseKeepAliveRequest{ID: 5}))
	if r, err := renewals.Recv(); err != nil || r.TTL != 7 {
		t.Errorf("renewed: %v, %v", r, err)
	}
	testkit.Must(t, renewals.CloseSend())
	if r, err := renewals.Recv(); err == nil {
		t.Errorf("after its end comes %v", r)
	}
	ended, cancel := context.WithCancel(t.Context())
	other := testkit.Value(pb.NewWatchClient(p.Local()).Watch(ended))(t)
	cancel()
	if _, err := other.Recv(); status.Code(err) != codes.Canceled {
		t.Errorf("a canceled call failed with %v", err)
	}
	member.mu.Lock()
	member.refuse = errDown
	member.mu.Unlock()
	if _, err := pb.NewKVClient(p.Local()).Range(t.Context(), &pb.RangeRequest{Key: []byte("j")}); status.Convert(err).Message() != status.Convert(errDown).Message() {
		t.Errorf("a rejection arrived as %v", err)
	}
}

// Learners reject almost every request, but they can still report the membership.
func TestDiscoveryOmitsLearners(t *testing.T) {
	member := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, `[{"id":1,"peerURLs":["http://p1"],"name":"a","clientURLs":["http://c1"]},
			{"id":2,"peerURLs":["http://p2"],"isLearner":true,"name":"b","clientURLs":["http://c2"]}]`)
	}))
	defer member.Close()
	peers := &Peers{Client: member.Client(), Configured: []string{member.URL}, Log: slog.New(slog.DiscardHandler)}
	clients, err := peers.Find(t.Context())
	if err != nil || !slices.Equal(clients, []string{"http://c1"}) || !slices.Equal(peers.learned, []string{"http://p1", "http://p2"}) {
		t.Errorf("found %v and %v, %v", clients, peers.learned, err)
	}
}

// The silent member's host may be powered off.
func TestASilentMemberDoesNotDelayDiscovery(t *testing.T) {
	t.Parallel()
	silent := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }))
	defer silent.Close()
	member := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, `[{"id":1,"peerURLs":["http://p1"],"name":"a","clientURLs":["http://c1"]}]`)
	}))
	defer member.Close()
	peers := &Peers{Client: http.DefaultClient, Configured: []string{silent.URL, silent.URL + "/again", member.URL}, Log: slog.New(slog.DiscardHandler)}
	began := time.Now()
	clients, err := peers.Find(t.Context())
	// the timeout of one request
	if err != nil || !slices.Equal(clients, []string{"http://c1"}) || time.Since(began) >= 10*time.Second {
		t.Errorf("found %v, %v after %v", clients, err, time.Since(began))
	}
}

// The proxy avoids such a member if another can serve, because a partitioned member receives no
// updates. Watches move away from it.
func TestUnhealthyMemberIsAvoided(t *testing.T) {
	t.Parallel()
	h := newHistory()
	unhealthy, well := startFake(t, h), startFake(t, h)
	p, conn := startProxy(t, Options{CheckInterval: 100 * time.Millisecond}, unhealthy)
	w := watchK(t, conn, 0)
	p.endpoints.replace([]string{unhealthy.address, well.address})
	testkit.Eventually(t, "both are connected", func() bool { return p.Healthy() == 2 })
	unhealthy.server.Health.SetServingStatus("", healthpb.HealthCheckResponse_NOT_SERVING)
	testkit.Eventually(t, "it is set aside", func() bool {
		e := p.Endpoints()[0]
		return e.State == "set aside" && e.Reason == errNotServing.Error()
	})
	before := rangesAt(unhealthy)
	for range 4 {
		if _, err := pb.NewKVClient(conn).Range(t.Context(), &pb.RangeRequest{Key: []byte("k")}); err != nil {
			t.Fatal(err)
		}
	}
	if n := rangesAt(unhealthy) - before; n != 0 {
		t.Errorf("it was called %d times", n)
	}
	testkit.Eventually(t, "the watch is at the other member", func() bool { return counted(well, func() int { return well.watches }) == 1 })
	w.until(h.put("k", "v"))
	unhealthy.server.Health.SetServingStatus("", healthpb.HealthCheckResponse_SERVING)
	testkit.Eventually(t, "it is back", func() bool { return p.Endpoints()[0].State == "ready" })
}

// When a member is removed from the endpoints, a read is retried on another member, and a write
// fails with an unknown outcome.
func TestRemovingAnEndpointDoesNotFailCallsAsCanceled(t *testing.T) {
	gone, other := startFake(t, newHistory()), startFake(t, newHistory())
	p, conn := startProxy(t, Options{}, gone)
	kv := pb.NewKVClient(conn)
	gone.mu.Lock() // The member now blocks all requests.
	defer gone.mu.Unlock()
	wrote, read := make(chan error, 1), make(chan error, 1)
	go func() {
		_, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
		wrote <- err
	}()
	go func() {
		_, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("k")})
		read <- err
	}()
	testkit.Eventually(t, "both are there", func() bool { return gone.came.Load() == 2 })
	p.endpoints.replace([]string{gone.address, other.address})
	testkit.Eventually(t, "the other member is connected", func() bool { return p.Healthy() == 2 })
	p.endpoints.replace([]string{other.address})
	if err := <-read; err != nil {
		t.Errorf("a read ends with %v", err)
	}
	if err := <-wrote; status.Code(err) != codes.Unavailable {
		t.Errorf("a write ends with %v", err)
	}
}

// A renewal that was in flight is resent to another member, and a streamed range fails with an
// error that clients retry.
func TestRemovingAnEndpointDoesNotFailStreamsAsCanceled(t *testing.T) {
	gone, other := startFake(t, newHistory()), startFake(t, newHistory())
	gone.held = make(chan struct{})
	defer close(gone.held)
	p, conn := startProxy(t, Options{}, gone)
	renewals := testkit.Value(pb.NewLeaseClient(conn).LeaseKeepAlive(t.Context()))(t)
	testkit.Must(t, renewals.Send(&pb.LeaseKeepAliveRequest{ID: 5}))
	testkit.Eventually(t, "the renewal is there", func() bool { return counted(gone, func() int { return gone.renewals }) == 1 })
	fragments := testkit.Value(pb.NewKVClient(conn).RangeStream(t.Context(), &pb.RangeRequest{Key: []byte("k")}))(t)
	if _, err := fragments.Recv(); err != nil {
		t.Fatal(err)
	}
	p.endpoints.replace([]string{gone.address, other.address})
	testkit.Eventually(t, "the other member is connected", func() bool { return p.Healthy() == 2 })
	p.endpoints.replace([]string{other.address})
	if _, err := fragments.Recv(); status.Code(err) != codes.Unavailable {
		t.Errorf("a streamed range ends with %v", err)
	}
	if _, err := renewals.Recv(); err != nil {
		t.Errorf("a renewal ends with %v", err)
	}
}

// Requests to such an endpoint would loop until their deadline. The proxy uses the real member as
// soon as it is available.
func TestEndpointThatLoopsBackIsNotUsed(t *testing.T) {
	member := startFake(t, newHistory())
	l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	back := "http://" + l.Addr().String()
	p, conn := serveProxy(t, Options{}, l, []string{back})
	knowsItself := func() {
		t.Helper()
		testkit.Eventually(t, "it knows itself", func() bool {
			all := p.Endpoints()
			return p.Healthy() == 0 && len(all) == 1 && all[0].State == "set aside" && all[0].Reason == loopMessage
		})
	}
	knowsItself() // before any request
	forget := func() {
		p.endpoints.mu.Lock()
		defer p.endpoints.mu.Unlock()
		p.endpoints.all[0].loops = false
	}
	forget()
	wrote := make(chan error, 1)
	go func() {
		_, err := pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
		wrote <- err
	}()
	knowsItself()
	forget()
	s := testkit.Value(pb.NewWatchClient(conn).Watch(t.Context()))(t)
	testkit.Must(t, s.Send(createRequest(&pb.WatchCreateRequest{Key: []byte("k"), StartRevision: 1})))
	knowsItself()
	p.endpoints.replace([]string{back, member.address})
	if err := <-wrote; err != nil {
		t.Error(err)
	}
	w := testWatch{t: t, stream: s}
	w.until(2)
}

func TestSinceIsWhenAnEndpointBecameReadyOrStoppedBeingReady(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		es := newEndpoints(Options{FailureWait: 90 * time.Second}, Dependencies{Log: slog.New(slog.DiscardHandler)})
		e := &endpoint{since: began}
		es.all = []*endpoint{e}
		connect, disconnect := func() { es.recordState(e, true) }, func() { es.recordState(e, false) }
		eject, wait := func() { es.eject(e, errors.New("failed")) }, func() {}
		for minute, step := range []struct {
			do    func()
			state string
			since time.Duration
		}{
			{connect, "ready", 0},
			{eject, "set aside", time.Minute},
			{wait, "set aside", time.Minute},
			{wait, "ready", 150 * time.Second},
			{eject, "set aside", 4 * time.Minute},
			{disconnect, "set aside", 4 * time.Minute},
			{wait, "connecting", 4 * time.Minute},
			{connect, "ready", 7 * time.Minute},
		} {
			step.do()
			if got := es.states()[0]; got.State != step.state || got.Since.Sub(began) != step.since {
				t.Errorf("minute %d: %s since %s, want %s since %s", minute, got.State, got.Since.Sub(began), step.state, step.since)
			}
			time.Sleep(time.Minute)
		}
	})
}

func TestAMemberIsNotPreferredBeforeItsFirstHealthCheck(t *testing.T) {
	es := newEndpoints(Options{}, Dependencies{Log: slog.New(slog.DiscardHandler)})
	defer es.close()
	states := make(chan string, 1)
	var first sync.Once
	member := fakeetcd.StartAll(t, func(grpc.ServerStream) error {
		first.Do(func() { states <- es.states()[0].State })
		return errDown
	})
	es.replace([]string{member.Addr})
	during := testkit.Receive(t, "the health check", states)
	testkit.Eventually(t, "the member is connected", func() bool { return es.healthy() == 1 })
	if after := es.states()[0].State; during == "ready" || after == "ready" {
		t.Errorf("the state is %q during the check, and %q after it", during, after)
	}
}

// After a restart of all members, each one is ejected, and one on kvd 1.15.0 may respond before it has caught up.
func TestAnEjectedMemberIsPreferredToAnUnhealthyOne(t *testing.T) {
	unhealthy := &endpoint{ready: true, unhealthySince: time.Now()}
	ejected := &endpoint{ready: true, ejectedUntil: time.Now().Add(time.Hour)}
	es := &endpoints{all: []*endpoint{unhealthy, ejected}}
	for range es.all {
		if es.pick(nil) != ejected {
			t.Error("the ejected member is not the first choice")
		}
	}
	if es.pick([]*endpoint{ejected}) != unhealthy {
		t.Error("the unhealthy member is not the second choice")
	}
}

func TestSinceFollowsHealthChecks(t *testing.T) {
	member := fakeetcd.Start(t, &fakeetcd.Member{})
	es := newEndpoints(Options{CheckInterval: 10 * time.Millisecond}, Dependencies{Log: slog.New(slog.DiscardHandler)})
	defer es.close()
	es.replace([]string{member.Addr})
	testkit.Eventually(t, "the member is ready", func() bool { return es.states()[0].State == "ready" })
	for _, step := range []struct {
		health healthpb.HealthCheckResponse_ServingStatus
		state  string
	}{{healthpb.HealthCheckResponse_NOT_SERVING, "set aside"}, {healthpb.HealthCheckResponse_SERVING, "ready"}} {
		changed := time.Now()
		member.Health.SetServingStatus("", step.health)
		testkit.Eventually(t, step.state+" since the change", func() bool {
			got := es.states()[0]
			return got.State == step.state && !got.Since.Before(changed)
		})
	}
}

func TestRenewalsLeaveAnUnhealthyMember(t *testing.T) {
	t.Parallel()
	h := newHistory()
	silent, well := startFake(t, h), startFake(t, h)
	silent.held = make(chan struct{})
	defer close(silent.held)
	p, conn := startProxy(t, Options{CheckInterval: 100 * time.Millisecond}, silent)
	s := testkit.Value(pb.NewLeaseClient(conn).LeaseKeepAlive(t.Context()))(t)
	testkit.Must(t, s.Send(&pb.LeaseKeepAliveRequest{ID: 5}))
	renewsAt := func(m *fakeMember) func() bool {
		return func() bool { return counted(m, func() int { return m.renewals }) > 0 }
	}
	testkit.Eventually(t, "the renewal waits at the first member", renewsAt(silent))
	p.endpoints.replace([]string{silent.address, well.address})
	silent.server.Health.SetServingStatus("", healthpb.HealthCheckResponse_NOT_SERVING)
	// After 45 s, the connection would end even without the health check.
	testkit.Within(t, 20*time.Second, "the renewal reaches the other member", renewsAt(well))
	testkit.Value(s.Recv())(t)
}

// The member passes its health checks, which use the connection that is already open. The check interval
// is just below the timeout of a connection attempt; by default they are equal, and either can end first.
func TestAMemberThatStallsTheConnectionForRenewalsIsEjected(t *testing.T) {
	t.Parallel()
	stalled, well := &fakeMember{history: newHistory()}, startFake(t, newHistory())
	l := &stallingListener{Listener: testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)}
	server := fakeetcd.New(stalled)
	go server.Serve(l)
	t.Cleanup(server.Stop)
	stalled.address = "http://" + l.Addr().String()
	p, conn := startProxy(t, Options{CheckInterval: checkInterval * 9 / 10}, stalled)
	l.stalls.Store(true)
	s := testkit.Value(pb.NewLeaseClient(conn).LeaseKeepAlive(limitedContext(t)))(t)
	testkit.Must(t, s.Send(&pb.LeaseKeepAliveRequest{ID: 5}))
	testkit.Eventually(t, "the connection for renewals stalls", func() bool { return l.stalled.Load() })
	p.endpoints.replace([]string{stalled.address, well.address})
	testkit.Value(s.Recv())(t)
	p.endpoints.mu.Lock()
	defer p.endpoints.mu.Unlock()
	if p.endpoints.all[0].ejectedUntil.IsZero() {
		t.Error("the member was not ejected")
	}
}

// stallingListener never responds on the connections that it accepts once stalls is set.
type stallingListener struct {
	net.Listener
	stalls, stalled atomic.Bool
}

func (l *stallingListener) Accept() (net.Conn, error) {
	for {
		conn, err := l.Listener.Accept()
		if err != nil || !l.stalls.Load() {
			return conn, err
		}
		l.stalled.Store(true)
		_, _ = io.Copy(io.Discard, conn) // until the proxy gives up
		conn.Close()
	}
}
