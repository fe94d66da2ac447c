package proxy

import (
	"cmp"
	"context"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

// fakeMember implements as much of a member as a proxy needs. It keeps a history of puts, serves watches
// from it, and counts requests. Several fakes may share one history.
type fakeMember struct {
	fakeetcd.Unimplemented

	history          *history
	address          string
	server           *fakeetcd.Server
	came             atomic.Int64 // puts and ranges, including those that wait for mu
	mu               sync.Mutex
	tokens           []string // the tokens of the requests, in order
	watches          int      // open watches
	streams          int      // open watch streams
	maxWatches       int      // if not 0, further watches are rejected
	resumable        int      // number of watches beyond maxWatches that are accepted with a start revision
	overflows        int      // streams that were ended for lack of room
	progressRequests int
	renewals         int
	ranges           int
	revision         int64  // the revision of range responses
	unheard          bool   // Watches receive no events.
	refuse           error  // if not nil, the error of every request
	denies           string // the reason for denying a watch
	// serializable records whether the last streamed range was serializable.
	serializable   bool
	held           chan struct{} // If not nil, renewals wait for it.
	rejectRenewals int           // number of renewals still to be rejected
	revoked        int           // number of revoked leases
	lost           chan struct{} // closed to break its watches
}

// history holds the puts of a cluster.
type history struct {
	mu        sync.Mutex
	events    []*mvccpb.Event // starting at revision 2
	changed   chan struct{}   // closed on every put
	compacted int64
	behind    func() <-chan struct{} // signals when a watch that starts in the past catches up
	// asked, if not nil, runs before a progress response. deliver sends the pending events.
	asked func(deliver func() error)
	tick  chan struct{} // triggers a progress notification
	// overtaken holds each progress response back until the next watch has been created, as etcd can.
	overtaken atomic.Bool
	// created, if not nil, runs between the creation of a watch and the response.
	created func()
}

func newHistory() *history {
	now := make(chan struct{})
	close(now)
	return &history{changed: make(chan struct{}), behind: func() <-chan struct{} { return now }}
}

func (h *history) compact(at int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.compacted = at
}

func (h *history) compactRevision() int64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.compacted
}

func (h *history) put(key, value string) int64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	rev := int64(len(h.events) + 2)
	h.events = append(h.events, &mvccpb.Event{Kv: &mvccpb.KeyValue{Key: []byte(key), Value: []byte(value), ModRevision: rev, CreateRevision: rev, Version: 1}})
	close(h.changed)
	h.changed = make(chan struct{})
	return rev
}

// from returns a key's events from a revision on, the newest revision, and a channel that the next
// put closes.
func (h *history) from(rev int64, key string) ([]*mvccpb.Event, int64, <-chan struct{}) {
	h.mu.Lock()
	defer h.mu.Unlock()
	newest := int64(len(h.events) + 1)
	var events []*mvccpb.Event
	if i := rev - 2; i < int64(len(h.events)) {
		for _, e := range h.events[max(i, 0):] {
			if string(e.Kv.Key) == key {
				events = append(events, e)
			}
		}
	}
	return events, newest, h.changed
}

func startFake(t *testing.T, h *history, options ...grpc.ServerOption) *fakeMember {
	t.Helper()
	f := &fakeMember{history: h, lost: make(chan struct{})}
	f.server = fakeetcd.Start(t, f, options...)
	f.address = f.server.URL()
	return f
}

func (f *fakeMember) Put(ctx context.Context, r *pb.PutRequest) (*pb.PutResponse, error) {
	f.came.Add(1)
	f.mu.Lock()
	f.tokens = append(f.tokens, metadata.ValueFromIncomingContext(ctx, "token")...)
	refuse, unheard := f.refuse, f.unheard
	if unheard {
		f.revision++
	}
	revision := f.revision
	f.mu.Unlock()
	if refuse != nil {
		return nil, refuse
	}
	if unheard {
		return &pb.PutResponse{Header: &pb.ResponseHeader{Revision: revision}}, nil
	}
	return &pb.PutResponse{Header: &pb.ResponseHeader{Revision: f.history.put(string(r.Key), string(r.Value))}}, nil
}

func (f *fakeMember) Range(_ context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	f.came.Add(1)
	f.mu.Lock()
	defer f.mu.Unlock()
	f.ranges++
	if f.refuse != nil {
		return nil, f.refuse
	}
	return &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: f.revision}, Count: 1, Kvs: []*mvccpb.KeyValue{{Key: r.Key, Value: []byte(f.address)}}}, nil
}

// Txn responds with the revision of ranges. If that is not set, transactions are unimplemented.
func (f *fakeMember) Txn(ctx context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.revision == 0 {
		return f.UnimplementedKVServer.Txn(ctx, r)
	}
	return &pb.TxnResponse{Header: &pb.ResponseHeader{Revision: f.revision}, Succeeded: true}, nil
}

// RangeStream sends one response, and then waits until the request is canceled.
func (f *fakeMember) RangeStream(r *pb.RangeRequest, s pb.KV_RangeStreamServer) error {
	f.mu.Lock()
	refuse := f.refuse
	f.serializable = r.Serializable
	f.mu.Unlock()
	if refuse != nil {
		return refuse
	}
	if err := s.Send(&pb.RangeStreamResponse{}); err != nil {
		return err
	}
	<-s.Context().Done()
	return s.Context().Err()
}

func (f *fakeMember) setRevision(to int64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.revision = to
}

// lose breaks all watches.
func (f *fakeMember) lose() {
	f.mu.Lock()
	defer f.mu.Unlock()
	close(f.lost)
	f.lost = make(chan struct{})
}

func (f *fakeMember) Watch(s pb.Watch_WatchServer) error {
	f.mu.Lock()
	lost, refuse := f.lost, f.refuse
	f.mu.Unlock()
	if refuse != nil {
		return refuse
	}
	requests := make(chan *pb.WatchRequest)
	ended := make(chan error, 1)
	go func() {
		for {
			r, err := s.Recv()
			if err != nil {
				ended <- err
				return
			}
			select {
			case requests <- r:
			case <-s.Context().Done():
			}
		}
	}()
	w := fakeStream{member: f, stream: s, watches: map[int64]*fakeWatch{}, synced: make(chan *fakeWatch)}
	f.count(&f.streams, 1)
	defer f.count(&f.streams, -1)
	defer func() { f.count(&f.watches, -len(w.watches)) }()
	for err := w.deliver(); err == nil; err = w.deliver() {
		select {
		case r := <-requests:
			if err = w.deliver(); err == nil { // Send pending events first.
				err = w.respond(r)
			}
		case <-w.changed:
		case one := <-w.synced:
			err = w.catchUp(one)
		case <-f.history.tick:
			for _, one := range w.watches {
				if w.isSynced(one) {
					err = w.send(&pb.WatchResponse{WatchId: one.id})
				}
			}
		case <-lost:
			err = status.Error(codes.Unknown, "lost")
		case err = <-ended:
		}
		if err != nil {
			return err
		}
	}
	return s.Context().Err()
}

func (f *fakeMember) count(counter *int, n int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	*counter += n
}

// fakeStream is a Watch stream of a fakeMember.
type fakeStream struct {
	member  *fakeMember
	stream  pb.Watch_WatchServer
	watches map[int64]*fakeWatch
	nextID  int64
	newest  int64             // the newest revision that the stream has seen
	changed <-chan struct{}   // closed when there is a newer one
	synced  chan *fakeWatch   // receives a watch that starts in the past when it may catch up
	held    *pb.WatchResponse // see history.overtaken
}

type fakeWatch struct {
	id, start, next int64
	key             string
	late            bool // The watch has yet to catch up, or was canceled for a compaction.
}

func (w *fakeStream) send(r *pb.WatchResponse) error {
	r.Header = &pb.ResponseHeader{Revision: w.newest}
	return w.stream.Send(r)
}

// isSynced reports whether a member would report the watch's progress.
func (w *fakeStream) isSynced(one *fakeWatch) bool { return !one.late && one.start <= w.newest }

// deliver sends the pending events of the watches that have caught up.
func (w *fakeStream) deliver() error {
	_, w.newest, w.changed = w.member.history.from(1<<40, "")
	for _, one := range w.watches {
		if one.late { // Reading its growing history in every round would starve the stream's requests.
			continue
		}
		events, _, _ := w.member.history.from(one.next, one.key)
		events = slices.DeleteFunc(events, func(e *mvccpb.Event) bool { return e.Kv.ModRevision > w.newest })
		if len(events) == 0 {
			continue
		}
		one.next = events[len(events)-1].Kv.ModRevision + 1
		if err := w.send(&pb.WatchResponse{WatchId: one.id, Events: events}); err != nil {
			return err
		}
	}
	return nil
}

func (w *fakeStream) respond(r *pb.WatchRequest) error {
	f := w.member
	if create := r.GetCreateRequest(); create != nil {
		return w.create(create)
	}
	if cancel := r.GetCancelRequest(); cancel != nil {
		if w.watches[cancel.WatchId] == nil {
			return nil
		}
		delete(w.watches, cancel.WatchId)
		f.count(&f.watches, -1)
		return w.send(&pb.WatchResponse{Canceled: true, WatchId: cancel.WatchId})
	}
	defer f.count(&f.progressRequests, 1)
	for _, one := range w.watches {
		if !w.isSynced(one) {
			return nil
		}
	}
	if f.history.asked != nil {
		f.history.asked(w.deliver)
	}
	if f.history.overtaken.Load() {
		w.held = &pb.WatchResponse{Header: &pb.ResponseHeader{Revision: w.newest}, WatchId: -1}
		return nil
	}
	return w.send(&pb.WatchResponse{WatchId: -1})
}

const reasonFull = "rpc error: code = ResourceExhausted desc = too many watchers"

func (w *fakeStream) create(r *pb.WatchCreateRequest) error {
	f := w.member
	f.mu.Lock()
	reason := f.denies
	isFull := f.maxWatches > 0 && f.watches >= f.maxWatches
	if r.StartRevision > 0 && f.watches < f.maxWatches+f.resumable {
		isFull = false
	}
	f.mu.Unlock()
	switch {
	case r.StartRevision < 0:
		reason = "etcdserver: mvcc: required revision has been compacted"
	case isFull && r.StartRevision > 0: // as kvd does for a watch that may be resuming
		f.count(&f.overflows, 1)
		return status.Error(codes.Unavailable, "too many watchers")
	case isFull:
		reason = reasonFull
	}
	if reason != "" {
		return w.send(&pb.WatchResponse{WatchId: -1, Created: true, Canceled: true, CancelReason: reason})
	}
	one := &fakeWatch{id: cmp.Or(r.WatchId, w.nextID), key: string(r.Key), start: r.StartRevision, next: cmp.Or(r.StartRevision, w.newest+1)}
	w.nextID++
	w.watches[one.id] = one
	f.count(&f.watches, 1)
	if one.late = one.next <= w.newest; one.late {
		ready, done := f.history.behind(), w.stream.Context().Done()
		go func() {
			select {
			case <-ready:
			case <-done:
			}
			select {
			case w.synced <- one:
			case <-done:
			}
		}()
	}
	if f.history.created != nil {
		f.history.created()
	}
	err := w.send(&pb.WatchResponse{Created: true, WatchId: one.id})
	if one.late && w.held != nil {
		err = w.stream.Send(w.held)
		w.held = nil
	}
	return err
}

// catchUp starts to serve a watch that starts in the past.
func (w *fakeStream) catchUp(one *fakeWatch) error {
	if begins := w.member.history.compactRevision(); one.next < begins {
		return w.send(&pb.WatchResponse{WatchId: one.id, Canceled: true, CompactRevision: begins})
	}
	one.late = false
	return nil
}

func (f *fakeMember) LeaseGrant(_ context.Context, r *pb.LeaseGrantRequest) (*pb.LeaseGrantResponse, error) {
	return &pb.LeaseGrantResponse{Header: &pb.ResponseHeader{}, ID: 7, TTL: r.TTL}, nil
}

func (f *fakeMember) LeaseRevoke(context.Context, *pb.LeaseRevokeRequest) (*pb.LeaseRevokeResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.revoked++
	return &pb.LeaseRevokeResponse{Header: &pb.ResponseHeader{}}, nil
}

func (f *fakeMember) LeaseKeepAlive(s pb.Lease_LeaseKeepAliveServer) error {
	for {
		r, err := s.Recv()
		if err != nil {
			return err
		}
		f.mu.Lock()
		f.renewals++
		held := f.held
		learns := f.refuse
		refuse := f.rejectRenewals > 0
		f.rejectRenewals--
		f.mu.Unlock()
		if learns != nil {
			return learns
		}
		if refuse {
			return errDown
		}
		if held != nil {
			<-held
		}
		if err := s.Send(&pb.LeaseKeepAliveResponse{ID: r.ID, TTL: 7}); err != nil {
			return err
		}
	}
}

// counted reads one of a fake's counters under its lock.
func counted(f *fakeMember, what func() int) int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return what()
}

func (f *fakeMember) awaitWatches(t *testing.T, n int) {
	t.Helper()
	testkit.Eventually(t, "the member has the expected number of watches", func() bool {
		return counted(f, func() int { return f.watches }) == n
	})
}

// startProxy starts a proxy in front of members, and returns a connection to it.
func startProxy(t *testing.T, o Options, members ...*fakeMember) (*Proxy, *grpc.ClientConn) {
	t.Helper()
	var urls []string
	for _, f := range members {
		urls = append(urls, f.address)
	}
	l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	p, conn := serveProxy(t, o, l, urls)
	testkit.Eventually(t, "all members are connected", func() bool { return p.Healthy() == len(members) })
	return p, conn
}

// serveProxy starts a proxy on a listener.
func serveProxy(t *testing.T, o Options, l net.Listener, urls []string) (*Proxy, *grpc.ClientConn) {
	t.Helper()
	o.Refresh, o.FailureWait, o.DialTimeout, o.Grace = time.Hour, time.Second, time.Minute, time.Second
	p := New(o, Dependencies{Finder: Fixed(urls...), Log: slog.New(slog.DiscardHandler), Metrics: NewMetrics(prometheus.NewRegistry())})
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- p.Run(ctx, l) }()
	conn, err := grpc.NewClient(l.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(64<<20))) // as in etcd's client
	testkit.Must(t, err)
	t.Cleanup(func() {
		conn.Close()
		cancel()
		if err := <-ended; err != nil {
			t.Errorf("the proxy ended with %v", err)
		}
	})
	return p, conn
}

var errDown = status.Error(codes.Unavailable, "etcdserver: no leader")

func createRequest(r *pb.WatchCreateRequest) *pb.WatchRequest {
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}}
}

// limitedContext returns a context that ends a call for which no response arrives.
func limitedContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), testkit.Timeout)
	t.Cleanup(cancel)
	return ctx
}
