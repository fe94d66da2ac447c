package api

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"

	"kvd/internal/testkit"
)

// watchClient is one Watch stream.
type watchClient struct {
	t      *testing.T
	stream pb.Watch_WatchClient
	kv     pb.KVClient
}

func newWatchClient(t *testing.T, conn *grpc.ClientConn) *watchClient {
	t.Helper()
	return &watchClient{t, testkit.Value(pb.NewWatchClient(conn).Watch(t.Context()))(t), pb.NewKVClient(conn)}
}

func (w *watchClient) create(r *pb.WatchCreateRequest) {
	w.t.Helper()
	w.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}})
}

func (w *watchClient) cancel(id int64) {
	w.t.Helper()
	w.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}}})
}

func (w *watchClient) requestProgress() {
	w.t.Helper()
	w.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}})
}

func (w *watchClient) send(r *pb.WatchRequest) {
	w.t.Helper()
	testkit.Must(w.t, w.stream.Send(r))
}

// expect compares the next response with want, in text format, omitting the header fields that
// never change.
func (w *watchClient) expect(want string) {
	w.t.Helper()
	got := testkit.Value(w.stream.Recv())(w.t)
	if h := got.Header; h.ClusterId != 0xc1 || h.MemberId != fakeMemberID || h.RaftTerm != 2 {
		w.t.Errorf("header %v", h)
	}
	got.Header.ClusterId, got.Header.MemberId, got.Header.RaftTerm = 0, 0, 0
	expected := &pb.WatchResponse{}
	testkit.Must(w.t, prototext.Unmarshal([]byte(want), expected))
	if expected.Header == nil {
		expected.Header = &pb.ResponseHeader{}
	}
	if !proto.Equal(got, expected) {
		w.t.Fatalf("got  %v\nwant %v", got, expected)
	}
}

func TestWatchCreateCancelProgress(t *testing.T) {
	w := newWatchClient(t, serve(t, newFakeMember(t), Options{}))
	// Without watchers, a progress request gets no response. The next response shows that it has been
	// read. If it were read after a write, it would wait for that write and then find watchers.
	w.requestProgress()
	w.create(&pb.WatchCreateRequest{Key: []byte("b"), RangeEnd: []byte("a"), WatchId: 7})
	w.expect(`header{revision:1} watch_id:-1 created:true canceled:true cancel_reason:"mvcc: watcher range is empty"`)
	for _, key := range []string{"w1", "w2", "w1"} {
		put(t, w.kv, key, "v") // revisions 2 to 4
	}
	key := []byte("w1")
	w.create(&pb.WatchCreateRequest{Key: []byte("w"), RangeEnd: []byte("x"), Filters: []pb.WatchCreateRequest_FilterType{0, 1, 77}})
	w.expect(`header{revision:4} created:true`)
	w.create(&pb.WatchCreateRequest{Key: key, Filters: []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NOPUT}})
	w.expect(`header{revision:4} watch_id:1 created:true`)
	w.create(&pb.WatchCreateRequest{Key: key, WatchId: 7, PrevKv: true})
	w.expect(`header{revision:4} watch_id:7 created:true`)
	w.create(&pb.WatchCreateRequest{Key: key, WatchId: 7})
	w.expect(`header{revision:4} watch_id:-1 created:true canceled:true cancel_reason:"mvcc: duplicate watch ID provided on the WatchStream"`)
	w.create(&pb.WatchCreateRequest{Key: []byte("b"), RangeEnd: []byte("a"), WatchId: 7})
	w.expect(`header{revision:4} watch_id:-1 created:true canceled:true cancel_reason:"mvcc: watcher range is empty"`)
	w.create(&pb.WatchCreateRequest{Key: []byte("zz"), WatchId: -5})
	w.expect(`header{revision:4} watch_id:-5 created:true`)
	w.create(&pb.WatchCreateRequest{Key: key, StartRevision: -2})
	w.expect(`header{revision:4} watch_id:-1 created:true canceled:true cancel_reason:"etcdserver: mvcc: required revision has been compacted"`)
	put(t, w.kv, "w1", "new")
	w.expect(`header{revision:5} watch_id:7 events{kv{key:"w1" create_revision:2 mod_revision:5 version:3 value:"new"} prev_kv{key:"w1" create_revision:2 mod_revision:4 version:2 value:"v"}}`)
	w.requestProgress()
	w.expect(`header{revision:5} watch_id:-1`)
	w.cancel(7)
	w.expect(`header{revision:5} watch_id:7 canceled:true`)
	w.cancel(7) // There is no response.
	w.create(&pb.WatchCreateRequest{Key: key, WatchId: 7, StartRevision: 2})
	w.expect(`header{revision:5} watch_id:7 created:true`)
	w.expect(`header{revision:5} watch_id:7
		events{kv{key:"w1" create_revision:2 mod_revision:2 version:1 value:"v"}}
		events{kv{key:"w1" create_revision:2 mod_revision:4 version:2 value:"v"}}
		events{kv{key:"w1" create_revision:2 mod_revision:5 version:3 value:"new"}}`)
	testkit.Value(w.kv.Txn(t.Context(), &pb.TxnRequest{Success: ops{opPut("w1"), opPut("w9"), opDelete("w2", "")}}))(t)
	w.expect(`header{revision:6} watch_id:7 events{kv{key:"w1" create_revision:2 mod_revision:6 version:4}}`)
	testkit.Value(w.kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: key}))(t)
	seen := map[int64]bool{}
	for range 2 { // in either order
		m := testkit.Value(w.stream.Recv())(t)
		if e := m.Events[0]; e.Kv.ModRevision != 7 || e.Kv.Version != 0 || e.PrevKv != nil {
			t.Errorf("got %v", m)
		}
		seen[m.WatchId] = true
	}
	if !seen[1] || !seen[7] {
		t.Errorf("heard of %v", seen)
	}
	w.create(&pb.WatchCreateRequest{}) // the smallest key
	w.expect(`header{revision:7} watch_id:2 created:true`)
	if err := w.stream.CloseSend(); err != nil { // The watchers stay active.
		t.Fatal(err)
	}
	put(t, w.kv, "\x00", "")
	w.expect(`header{revision:8} watch_id:2 events{kv{key:"\x00" create_revision:8 mod_revision:8 version:1}}`)
}

func TestWatchBehindCompaction(t *testing.T) {
	w := newWatchClient(t, serve(t, newFakeMember(t), Options{}))
	for range 5 {
		put(t, w.kv, "k", "v")
	}
	testkit.Value(w.kv.Compact(t.Context(), &pb.CompactionRequest{Revision: 4}))(t)
	w.create(&pb.WatchCreateRequest{Key: []byte("k"), WatchId: 3, StartRevision: 2})
	w.expect(`header{revision:6} watch_id:3 created:true`)
	w.expect(`watch_id:3 canceled:true compact_revision:4`)
	w.create(&pb.WatchCreateRequest{Key: []byte("k"), WatchId: 3})
	w.expect(`header{revision:6} watch_id:-1 created:true canceled:true cancel_reason:"mvcc: duplicate watch ID provided on the WatchStream"`)
	w.requestProgress() // The canceled watcher blocks the response.
	w.cancel(3)
	w.expect(`header{revision:6} watch_id:3 canceled:true`)
	w.create(&pb.WatchCreateRequest{Key: []byte("k"), WatchId: 3, StartRevision: 5})
	w.expect(`header{revision:6} watch_id:3 created:true`)
	if m := testkit.Value(w.stream.Recv())(t); len(m.Events) != 2 {
		t.Errorf("got %v", m)
	}
}

func TestWatchFragmentsLargeResponses(t *testing.T) {
	w := newWatchClient(t, serve(t, newFakeMember(t), Options{MaxRequestBytes: 1000}))
	span := func(r *pb.WatchCreateRequest) *pb.WatchCreateRequest {
		r.Key, r.RangeEnd = []byte("k"), []byte("l")
		return r
	}
	value := strings.Repeat("x", 100_000)
	for i := range 20 {
		put(t, w.kv, fmt.Sprintf("k%02d", i), value)
	}
	w.create(span(&pb.WatchCreateRequest{PrevKv: true, Fragment: true, WatchId: 1}))
	w.create(span(&pb.WatchCreateRequest{PrevKv: true, WatchId: 2}))
	w.expect(`header{revision:21} watch_id:1 created:true`)
	w.expect(`header{revision:21} watch_id:2 created:true`)
	testkit.Value(w.kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}))(t)
	events, parts, whole := 0, 0, 0
	for events < 20 || whole < 20 {
		m := testkit.Value(w.stream.Recv())(t)
		if m.WatchId == 2 {
			whole = len(m.Events)
			continue
		}
		parts++
		events += len(m.Events)
		if last := events == 20; m.Fragment == last {
			t.Errorf("part %d with %d of 20 events says fragment=%v", parts, events, m.Fragment)
		}
		if size := proto.Size(m); size >= 1000+requestOverhead || m.Header.Revision != 22 {
			t.Errorf("part %d has %d bytes, header %v", parts, size, m.Header)
		}
	}
	if parts != 4 || whole != 20 {
		t.Errorf("%d parts, and %d events in one piece", parts, whole)
	}
}

func TestWatchSendsProgressWhenIdle(t *testing.T) {
	t.Parallel()
	conn := serve(t, newFakeMember(t), Options{ProgressInterval: 100 * time.Millisecond})
	w := newWatchClient(t, conn)
	w.create(&pb.WatchCreateRequest{Key: []byte("k"), ProgressNotify: true})
	w.create(&pb.WatchCreateRequest{Key: []byte("k"), ProgressNotify: true, StartRevision: 100})
	w.create(&pb.WatchCreateRequest{Key: []byte("k")})
	for id := int64(0); id < 3; { // Progress notifications for the first watcher may be interleaved.
		r := testkit.Value(w.stream.Recv())(t)
		if r.WatchId != id || !r.Created || r.Canceled || r.Header.Revision != 1 {
			if r.WatchId == 0 && !r.Created && !r.Canceled && len(r.Events) == 0 {
				continue
			}
			t.Fatalf("got %v, want watcher %d", r, id)
		}
		id++
	}
	w.expect(`header{revision:1}`)
	put(t, w.kv, "other", "v")
	for { // progress that was sent before the write may come first
		r := testkit.Value(w.stream.Recv())(t)
		if r.WatchId != 0 || len(r.Events) > 0 || r.Header.Revision > 2 {
			t.Fatalf("got %v", r)
		}
		if r.Header.Revision == 2 {
			break
		}
	}
	w.expect(`header{revision:2}`)
}

func TestStreamsEndWithoutLeader(t *testing.T) {
	s := newFakeMember(t)
	conn := serve(t, s, Options{Election: time.Millisecond})
	needing := metadata.AppendToOutgoingContext(t.Context(), "hasleader", "true")
	watch := testkit.Value(pb.NewWatchClient(conn).Watch(needing))(t)
	testkit.Must(t, watch.Send(watchRequest("k", "")))
	testkit.Value(watch.Recv())(t)
	alive := testkit.Value(pb.NewLeaseClient(conn).LeaseKeepAlive(needing))(t)
	testkit.Must(t, alive.Send(&pb.LeaseKeepAliveRequest{ID: 1}))
	testkit.Value(alive.Recv())(t)
	s.leader.Store(0)
	_, err := watch.Recv()
	expectError(t, err, codes.Unavailable, "etcdserver: no leader")
	_, err = alive.Recv()
	expectError(t, err, codes.Unavailable, "etcdserver: no leader")
}

// There is briefly no leader during a leadership transfer.
func TestAwaitLeaderWaitsForNextLeader(t *testing.T) {
	t.Parallel()
	s := newFakeMember(t)
	conn := serve(t, s, Options{Election: 10 * time.Second})
	needing := metadata.AppendToOutgoingContext(t.Context(), "hasleader", "true")
	leader := s.leader.Swap(0)
	time.AfterFunc(50*time.Millisecond, func() { s.leader.Store(leader) })
	watch := testkit.Value(pb.NewWatchClient(conn).Watch(needing))(t)
	testkit.Must(t, watch.Send(watchRequest("k", "")))
	if got := testkit.Value(watch.Recv())(t); !got.Created {
		t.Errorf("got %v", got)
	}
	s.leader.Store(0)
	time.AfterFunc(50*time.Millisecond, func() { s.leader.Store(leader) })
	testkit.Value(pb.NewKVClient(conn).Range(needing, &pb.RangeRequest{Key: []byte("k"), Serializable: true}))(t)
}

// A partitioned member must leave the client time to retry at another member.
func TestAwaitLeaderDoesNotWaitAfterAnElectionTimeoutWithoutLeader(t *testing.T) {
	s := newFakeMember(t)
	const election = 200 * time.Millisecond
	kv := pb.NewKVClient(serve(t, s, Options{Election: election}))
	needing := metadata.AppendToOutgoingContext(t.Context(), "hasleader", "true")
	s.leader.Store(0)
	testkit.Eventually(t, "a request is rejected before its short deadline", func() bool {
		ctx, cancel := context.WithTimeout(needing, election/2)
		defer cancel()
		_, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte("k"), Serializable: true})
		return errors.Is(err, errNoLeader)
	})
}

func TestStopEndsStreamsImmediately(t *testing.T) {
	s := newFakeMember(t)
	conn, a := serving(t, s, Options{Grace: time.Hour})
	watch := testkit.Value(pb.NewWatchClient(conn).Watch(t.Context()))(t)
	testkit.Must(t, watch.Send(watchRequest("k", "")))
	testkit.Value(watch.Recv())(t)
	stopped := make(chan struct{})
	go func() { defer close(stopped); a.server.Stop() }()
	_, err := watch.Recv()
	expectError(t, err, codes.Unavailable, "etcdserver: server stopped")
	testkit.Receive(t, "the stop", stopped)
}

func TestWatchersEndWithTheirClient(t *testing.T) {
	s := newFakeMember(t)
	conn := serve(t, s, Options{})
	ctx, cancel := context.WithCancel(t.Context())
	stream := testkit.Value(pb.NewWatchClient(conn).Watch(ctx))(t)
	for range 10 {
		testkit.Must(t, stream.Send(watchRequest("k", "")))
		testkit.Value(stream.Recv())(t)
	}
	if n := s.hub.Watchers(); n != 10 {
		t.Errorf("%d watchers, want 10", n)
	}
	cancel()
	testkit.Eventually(t, "the end of the watchers", func() bool { return s.hub.Watchers() == 0 })
}
