package proxy

import (
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
)

// openWatchStream opens a stream without watches.
func openWatchStream(t *testing.T, conn *grpc.ClientConn, header ...string) *testWatch {
	t.Helper()
	ctx := metadata.AppendToOutgoingContext(limitedContext(t), header...)
	return &testWatch{t: t, stream: testkit.Value(pb.NewWatchClient(conn).Watch(ctx))(t)}
}

// exchange sends a request and returns the next response.
func (w *testWatch) exchange(r *pb.WatchRequest) *pb.WatchResponse {
	w.t.Helper()
	testkit.Must(w.t, w.stream.Send(r))
	return testkit.Value(w.stream.Recv())(w.t)
}

// add creates a watch on the stream.
func (w *testWatch) add(key string, from int64) *testWatch {
	w.t.Helper()
	r := w.exchange(createRequest(&pb.WatchCreateRequest{Key: []byte(key), StartRevision: from, ProgressNotify: true}))
	if !r.Created || r.Canceled {
		w.t.Fatalf("a watch of %.20s got %v", key, r)
	}
	return w
}

// wantProgress requests progress once.
func (w *testWatch) wantProgress(revision int64) {
	w.t.Helper()
	if r := w.exchange(askProgress); r.WatchId != -1 || r.Header.Revision != revision {
		w.t.Errorf("got %v, want progress %d", r, revision)
	}
}

func TestDistinctWatchesShareStreamsAndNeedNoGoroutine(t *testing.T) {
	const watches = 1500
	h := newHistory()
	member := startFake(t, h)
	_, conn := startProxy(t, Options{}, member)
	w := openWatchStream(t, conn).add("first", 0)
	before := runtime.NumGoroutine()
	for i := range watches {
		w.add(fmt.Sprint("k", i), 0)
	}
	if n := runtime.NumGoroutine() - before; n > watches/10 {
		t.Errorf("%d watches have started %d goroutines", watches, n)
	}
	if n := counted(member, func() int { return member.streams }); n != 2 {
		t.Errorf("%d watches use %d streams", watches, n)
	}
	w.until(h.put("k0", "v"))
	w.until(h.put(fmt.Sprint("k", watches-1), "v"))
	w.wantProgress(3)
}

func TestCallersWithOtherMetadataShareNoStream(t *testing.T) {
	member := startFake(t, newHistory())
	_, conn := startProxy(t, Options{}, member)
	for i, header := range [][]string{nil, {"token", "a"}, {"token", "b"}, {"token", "a", "hasleader", "true"}} {
		openWatchStream(t, conn, header...).add("j", 0)
		openWatchStream(t, conn, header...).add("k", 0)
		if n := counted(member, func() int { return member.streams }); n != i+1 {
			t.Errorf("%d callers use %d streams", i+1, n)
		}
	}
}

// A member ignores a stream's progress requests in each of these cases.
func TestAnotherClientsWatchDoesNotSuppressProgress(t *testing.T) {
	h, caughtUp := newHistory(), make(chan struct{})
	h.behind = func() <-chan struct{} { return caughtUp }
	member := startFake(t, h)
	_, conn := startProxy(t, Options{}, member)
	for range 5 {
		h.put("other", "v")
	}
	w := openWatchStream(t, conn).add("k", 0)

	openWatchStream(t, conn).add("future", 100)
	w.wantProgress(6)

	openWatchStream(t, conn).add("past", 2)
	w.wantProgress(h.put("other", "v"))
	close(caughtUp)

	h.compact(5)
	openWatchStream(t, conn).add("compacted", 2).compactedAt()
	w.wantProgress(h.put("other", "v"))
}

// awaitStreams waits until the proxy has the given numbers of live streams and history streams.
func awaitStreams(t *testing.T, p *Proxy, live, history int) {
	t.Helper()
	testkit.Eventually(t, "the proxy has the expected streams", func() bool {
		p.watches.mu.Lock()
		defer p.watches.mu.Unlock()
		n := map[bool]int{}
		for key, streams := range p.watches.streams {
			n[key.history] += len(streams)
		}
		return n[false] == live && n[true] == history
	})
}

// Other keys change all the time, so no watch can simply be created again at the current revision.
func TestWatchesLeaveTheirHistoryStreams(t *testing.T) {
	const watches = 50
	h := newHistory()
	member := startFake(t, h)
	p, conn := startProxy(t, Options{}, member)
	h.created = func() { h.put("other", "v") }
	h.put("other", "v")
	w := openWatchStream(t, conn)
	for i := range watches {
		w.add(fmt.Sprint("k", i), 2)
	}
	awaitStreams(t, p, 1, 0)
	member.awaitWatches(t, watches)
	w.until(h.put("k0", "v"))
}

func TestALongReplayDoesNotHoldBackALaterOne(t *testing.T) {
	h, never := newHistory(), make(chan struct{})
	atOnce := h.behind
	var replays atomic.Int64
	h.behind = func() <-chan struct{} {
		if replays.Add(1) == 1 {
			return never
		}
		return atOnce()
	}
	p, conn := startProxy(t, Options{}, startFake(t, h))
	h.put("other", "v")
	openWatchStream(t, conn).add("long", 2)
	testkit.Eventually(t, "its stream is sealed", func() bool {
		p.watches.mu.Lock()
		defer p.watches.mu.Unlock()
		for u := range p.watches.catchingUp {
			return u.stream.isSealed()
		}
		return false
	})
	w := openWatchStream(t, conn).add("short", 2)
	w.wantProgress(2)
	awaitStreams(t, p, 1, 1)
	w.wantProgress(2)
}

// A progress response that was generated before the watch existed must not count for it. The watch would
// be merged with the live one and lose its history.
func TestOvertakenProgressSaysNothingAboutANewWatch(t *testing.T) {
	h, caughtUp := newHistory(), make(chan struct{})
	atOnce := h.behind
	var replays atomic.Int64
	h.behind = func() <-chan struct{} {
		if replays.Add(1) == 1 {
			return atOnce()
		}
		return caughtUp
	}
	member := startFake(t, h)
	_, conn := startProxy(t, Options{}, member)
	h.put("k", "v")
	h.put("j", "v")
	openWatchStream(t, conn).add("k", 0)
	first := openWatchStream(t, conn).add("j", 2)
	first.until(3)
	h.overtaken.Store(true)
	testkit.Must(t, first.stream.Send(askProgress))
	testkit.Eventually(t, "the response is held", func() bool { return counted(member, func() int { return member.progressRequests }) > 0 })
	h.overtaken.Store(false)
	past := openWatchStream(t, conn).add("k", 2)
	testkit.Value(first.stream.Recv())(t)
	close(caughtUp)
	past.until(h.put("k", "v"))
	if !slices.Equal(past.seen, []int64{2, 4}) {
		t.Errorf("saw the revisions %v", past.seen)
	}
}

// The stream's watches move to a member that is behind.
func TestProgressNeverGoesBackward(t *testing.T) {
	ahead, behind := newHistory(), newHistory()
	behind.tick = make(chan struct{})
	members := []*fakeMember{startFake(t, ahead), startFake(t, behind)}
	p, conn := startProxy(t, Options{}, members[0])
	w := openWatchStream(t, conn).add("k", 0)
	for range 9 {
		ahead.put("other", "v")
	}
	w.wantProgress(10)
	for range 4 {
		behind.put("other", "v")
	}
	p.endpoints.replace([]string{members[1].address})
	members[1].awaitWatches(t, 1)
	if r := w.exchange(createRequest(&pb.WatchCreateRequest{Key: []byte("j"), ProgressNotify: true})); !r.Created {
		t.Fatalf("got %v", r)
	}
	for range 20 { // A tick reaches one stream at random.
		behind.tick <- struct{}{}
	}
	behind.put("j", "v")
	if r := testkit.Value(w.stream.Recv())(t); len(r.Events) == 0 {
		t.Errorf("progress %d was reported after 10", r.Header.Revision)
	}
}

// The operator has given up a recovered cluster, and kept the earlier one. The watch that could be shared continues.
func TestAWatchFromAnotherHistoryIsCompacted(t *testing.T) {
	h := newHistory()
	_, conn := startProxy(t, Options{}, startFake(t, h))
	current := h.put("k", "v")
	ordinary := openWatchStream(t, conn).add("k", 0)
	ahead := openWatchStream(t, conn).add("k", 3_000_000_000_000)
	if r := testkit.Value(ahead.stream.Recv())(t); !r.Canceled || r.CompactRevision != current {
		t.Errorf("got %v, want a compaction at %d", r, current)
	}
	ordinary.until(h.put("k", "v"))
}

// The stream's other watches continue, also if the rejected one has a start revision.
func TestAFullMemberRejectsOnlyTheWatchThatDoesNotFit(t *testing.T) {
	h := newHistory()
	member := startFake(t, h)
	member.maxWatches = 2
	_, conn := startProxy(t, Options{}, member)
	h.put("other", "v")
	w := openWatchStream(t, conn).add("j", 0).add("k", 2)
	for _, from := range []int64{0, 2} {
		r := w.exchange(createRequest(&pb.WatchCreateRequest{Key: []byte("l"), StartRevision: from}))
		if !r.Canceled || !strings.Contains(r.CancelReason, "too many watchers") {
			t.Errorf("a watch from %d got %v", from, r)
		}
	}
	w.until(h.put("k", "v"))
}

// A role's limit leaves more room for the watches of a failed member.
func TestMovedWatchesUseTheRoomForResumingOnes(t *testing.T) {
	h := newHistory()
	members := []*fakeMember{startFake(t, h), startFake(t, h)}
	members[1].maxWatches, members[1].resumable = 1, 2
	p, conn := startProxy(t, Options{}, members[0])
	w := openWatchStream(t, conn).add("j", 0).add("k", 0).add("l", 0)
	p.endpoints.replace([]string{members[1].address})
	members[1].awaitWatches(t, 3)
	for _, key := range []string{"j", "k", "l"} {
		w.until(h.put(key, "v"))
	}
	w.exactly(2, 4)
}

// The member ends the stream each time that it reaches the watch for which it has no room.
func TestOnlyTheSurplusOfMovedWatchesIsCanceled(t *testing.T) {
	const watches = 60
	h := newHistory()
	members := []*fakeMember{startFake(t, h), startFake(t, h)}
	members[1].maxWatches, members[1].resumable = 1, watches-2
	p, conn := startProxy(t, Options{}, members[0])
	w := openWatchStream(t, conn)
	for i := range watches {
		w.add(fmt.Sprint("k", i), 0)
	}
	p.endpoints.replace([]string{members[1].address})
	surplus := testkit.Value(w.stream.Recv())(t)
	if !surplus.Canceled || !strings.Contains(surplus.CancelReason, "too many watchers") {
		t.Fatalf("got %v", surplus)
	}
	if n := counted(members[1], func() int { return members[1].overflows }); n > 2*minRefusals {
		t.Errorf("the member had to end %d streams", n)
	}
	for i := range int64(watches) {
		if revision := h.put(fmt.Sprint("k", i), "v"); i != surplus.WatchId {
			w.until(revision)
		}
	}
	p.endpoints.mu.Lock()
	defer p.endpoints.mu.Unlock()
	for _, e := range p.endpoints.all {
		if !e.ejectedUntil.IsZero() {
			t.Errorf("the member was ejected: %s", e.lastError)
		}
	}
}

func TestAStreamGrowsAgainWhenAWatchHasLeftIt(t *testing.T) {
	member := startFake(t, newHistory())
	member.maxWatches = 2
	_, conn := startProxy(t, Options{}, member)
	w := openWatchStream(t, conn).add("j", 0).add("k", 0)
	if r := w.exchange(createRequest(&pb.WatchCreateRequest{Key: []byte("l"), ProgressNotify: true})); !r.Canceled {
		t.Fatalf("got %v", r)
	}
	member.count(&member.maxWatches, 1)
	w.exchange(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: 1}}})
	w.add("l", 0).add("m", 0)
	if n := counted(member, func() int { return member.streams }); n != 1 {
		t.Errorf("the watches use %d streams", n)
	}
}

func TestWatchesThatDoNotFitGoToAnotherMember(t *testing.T) {
	h := newHistory()
	members := []*fakeMember{startFake(t, h), startFake(t, h)}
	members[0].maxWatches, members[1].maxWatches = 3, 3
	_, conn := startProxy(t, Options{}, members...)
	w := openWatchStream(t, conn)
	for i := range 6 {
		w.add(fmt.Sprint("k", i), 0)
	}
}

func TestAWatchWhoseStreamIsRefusedIsRejected(t *testing.T) {
	member := startFake(t, newHistory())
	member.refuse = status.Error(codes.ResourceExhausted, "too many connections")
	_, conn := startProxy(t, Options{}, member)
	r := openWatchStream(t, conn).exchange(createRequest(&pb.WatchCreateRequest{Key: []byte("k")}))
	if !r.Created || !r.Canceled || !strings.Contains(r.CancelReason, "too many connections") {
		t.Errorf("got %v", r)
	}
}

// A member ends the stream on which it receives such a request.
func TestAnOversizedWatchIsRejectedAlone(t *testing.T) {
	h := newHistory()
	_, conn := startProxy(t, Options{}, startFake(t, h, grpc.MaxRecvMsgSize(512<<10)))
	w := openWatchStream(t, conn).add("k", 0)
	if r := w.exchange(createRequest(&pb.WatchCreateRequest{Key: make([]byte, 1<<20)})); !r.Created || !r.Canceled {
		t.Errorf("got %v", r)
	}
	w.until(h.put("k", "v"))
}
