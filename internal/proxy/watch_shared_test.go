package proxy

import (
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
)

// compactedAt reads until a watch is canceled, and returns the compaction revision.
func (w *testWatch) compactedAt() int64 {
	w.t.Helper()
	for {
		r := testkit.Value(w.stream.Recv())(w.t)
		if r.Canceled {
			return r.CompactRevision
		}
	}
}

// A watch that is up to date survives when another watch of the same key is canceled because its
// history is compacted.
func TestCompactionOfOneWatchDoesNotCancelAnother(t *testing.T) {
	h := newHistory()
	_, conn := startProxy(t, Options{}, startFake(t, h))
	for range 5 {
		h.put("k", "v")
	}
	now := watchK(t, conn, 0)
	h.compact(5)
	late := make(chan struct{})
	h.behind = func() <-chan struct{} { return late }
	past := watchK(t, conn, 3)
	now.until(h.put("k", "v")) // The watch from revision 3 has not got that far.
	later := watchK(t, conn, 4)
	close(late)
	for _, w := range []*testWatch{past, later} {
		if at := w.compactedAt(); at != 5 {
			t.Errorf("canceled for a compaction at %d", at)
		}
	}
	now.until(h.put("k", "v"))
	now.exactly(7, 8)
}

// Of the clients that share a watch, only the one that started before the compaction is canceled.
func TestAWatchAfterACompactionSurvivesAFailover(t *testing.T) {
	h := newHistory()
	members := []*fakeMember{startFake(t, h), startFake(t, h)}
	_, conn := startProxy(t, Options{}, members...)
	early := watchK(t, conn, 0)
	for range 5 {
		h.put("other", "v")
	}
	late := watchK(t, conn, 0)
	h.compact(5)
	shared := members[0]
	if counted(shared, func() int { return shared.watches }) == 0 {
		shared = members[1]
	}
	shared.awaitWatches(t, 1)
	shared.server.Stop()
	if at := early.compactedAt(); at != 5 {
		t.Errorf("canceled for a compaction at %d", at)
	}
	late.until(h.put("k", "v"))
	late.exactly(7, 7)
}

// A lagging watch is canceled at the same time as it is reattached.
func TestCanceledWatchIsNotResumed(t *testing.T) {
	h := newHistory()
	p, conn := startProxy(t, Options{}, startFake(t, h))
	watchK(t, conn, 0)
	var s *watchStream
	p.streams.mu.Lock()
	for s = range p.streams.open {
	}
	p.streams.mu.Unlock()
	w := s.watches[0]
	p.watches.detach(&w.subscription)
	s.mu.Lock()
	s.lagging = append(s.lagging, w)
	s.mu.Unlock()

	p.watches.mu.Lock()
	back := make(chan struct{})
	go func() { defer close(back); s.resumeWaiting() }()
	testkit.Eventually(t, "it comes back", func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return len(s.lagging) == 0
	})
	s.forget(w) // as when the client cancels it
	p.watches.detachLocked(&w.subscription)
	p.watches.mu.Unlock()
	<-back
	p.watches.mu.Lock()
	defer p.watches.mu.Unlock()
	if w.upstream != nil || len(p.watches.shared) > 0 {
		t.Error("a canceled watch received events")
	}
}

// The member fails before it has confirmed the watch, and the next member has compacted the requested
// revision.
func TestWatchIsCreatedBeforeItIsCanceledAsCompacted(t *testing.T) {
	h := newHistory()
	members := []*fakeMember{startFake(t, h), startFake(t, h)}
	for range 18 {
		h.put("other", "v")
	}
	stopped := make(chan struct{})
	h.created = func() { <-stopped }
	p, conn := startProxy(t, Options{}, members[0])
	w := &testWatch{t: t, stream: testkit.Value(pb.NewWatchClient(conn).Watch(t.Context()))(t)}
	testkit.Must(t, w.stream.Send(createRequest(&pb.WatchCreateRequest{Key: []byte("k"), StartRevision: 10})))
	members[0].awaitWatches(t, 1)
	h.compact(15)
	p.endpoints.replace([]string{members[1].address})
	members[1].awaitWatches(t, 1)
	close(stopped)
	if r, err := w.stream.Recv(); err != nil || !r.Created || r.Canceled {
		t.Fatal(r, err)
	}
	if at := w.compactedAt(); at != 15 {
		t.Errorf("canceled for a compaction at %d", at)
	}
}

// The revision that such a watch reads next may be compacted.
func TestAWatchThatHasLostItsMemberAdmitsNoSubscriber(t *testing.T) {
	member := startFake(t, newHistory())
	p, conn := startProxy(t, Options{}, member)
	watchK(t, conn, 0)
	p.endpoints.replace(nil)
	testkit.Eventually(t, "no watch can be shared", func() bool {
		p.watches.mu.Lock()
		defer p.watches.mu.Unlock()
		return len(p.watches.shared) == 0
	})
}

// The watch has resumed at a member that is behind.
func TestWatchMissesNoEventAfterFailoverToALaggingMember(t *testing.T) {
	histories := []*history{newHistory(), newHistory()}
	members := []*fakeMember{startFake(t, histories[0]), startFake(t, histories[1])}
	p, conn := startProxy(t, Options{}, members...)
	early := watchK(t, conn, 0)
	at, behind := 0, 1
	if counted(members[1], func() int { return members[1].watches }) > 0 {
		at, behind = 1, 0
	}
	for range 4 {
		histories[behind].put("k", "v")
	}
	for range 10 {
		histories[at].put("k", "v")
	}
	early.until(11)
	members[at].server.Stop()
	testkit.Eventually(t, "it goes on at the other member", func() bool {
		p.watches.mu.Lock()
		defer p.watches.mu.Unlock()
		for _, upstreams := range p.watches.shared {
			return counted(members[behind], func() int { return members[behind].watches }) == 1 && upstreams[0].opened
		}
		return false
	})
	s := testkit.Value(pb.NewWatchClient(conn).Watch(t.Context()))(t)
	testkit.Must(t, s.Send(createRequest(&pb.WatchCreateRequest{Key: []byte("k")})))
	r, err := s.Recv()
	if err != nil || !r.Created {
		t.Fatal(r, err)
	}
	late := &testWatch{t: t, stream: s}
	for range 8 {
		histories[behind].put("k", "v")
	}
	late.until(13)
	late.exactly(r.Header.Revision+1, 13)
}

// The watched key has not changed for a long time, and that period is compacted before the watch
// resumes.
func TestASlowReaderSurvivesACompactionOfOtherKeys(t *testing.T) {
	h, large := newHistory(), string(make([]byte, 100<<10))
	p, conn := startProxy(t, Options{WatchBuffer: 4 << 10}, startFake(t, h))
	narrow := connectNarrowly(t, conn.Target())
	w, reader := watchK(t, narrow, 0), watchK(t, conn, 0)
	for range 2 { // This fills the window of the client that does not read.
		reader.until(h.put("k", large))
		testkit.Eventually(t, "it is sent", func() bool { return sent(p) })
	}
	reader.until(h.put("k", large)) // This event is queued.
	for range 5 {
		h.put("other", "v")
	}
	last := h.put("k", "v") // This event does not fit into the queue.
	reader.until(last)
	h.compact(last)
	w.until(last)
	if want := []int64{2, 3, 4, last}; !slices.Equal(w.seen, want) {
		t.Errorf("saw the revisions %v, want %v", w.seen, want)
	}
}

// The member that created the watch is gone, and no other member accepts the token. The client gets
// a new token if the stream fails, but not if the watch is canceled.
func TestStaleTokenFailsTheWatchStreamAsUnavailable(t *testing.T) {
	for _, reason := range []string{
		"rpc error: code = Unauthenticated desc = etcdserver: invalid auth token",
		"rpc error: code = InvalidArgument desc = etcdserver: revision of auth store is old",
	} {
		member := startFake(t, newHistory())
		_, conn := startProxy(t, Options{}, member)
		w := watchK(t, conn, 0)
		member.mu.Lock()
		member.denies = reason
		member.mu.Unlock()
		member.lose()
		if r, err := w.stream.Recv(); status.Code(err) != codes.Unavailable {
			t.Errorf("%s: got %v, %v", reason, r, err)
		}
		if r, err := requestWatchK(t, conn).Recv(); err != nil || !r.Created || !r.Canceled || r.CancelReason != reason {
			t.Errorf("a new watch with such a token got %v, %v", r, err)
		}
	}
}

// requestWatchK requests a watch of key k from the current revision, and does not wait for the
// response.
func requestWatchK(t *testing.T, conn *grpc.ClientConn, header ...string) pb.Watch_WatchClient {
	t.Helper()
	s := testkit.Value(pb.NewWatchClient(conn).Watch(metadata.AppendToOutgoingContext(t.Context(), header...)))(t)
	create := &pb.WatchCreateRequest{Key: []byte("k")}
	testkit.Must(t, s.Send(createRequest(create)))
	return s
}

// This also holds beside a watch that a member has created but not yet confirmed.
func TestWatchFromTheCurrentRevisionGetsNoEarlierEvents(t *testing.T) {
	h, late := newHistory(), make(chan struct{})
	h.created = func() { <-late }
	member := startFake(t, h)
	p, conn := startProxy(t, Options{}, member)
	first := &testWatch{t: t, stream: requestWatchK(t, conn)}
	testkit.Eventually(t, "the member has received the request", func() bool { return counted(member, func() int { return member.watches }) == 1 })
	before := h.put("k", "v")
	second := &testWatch{t: t, stream: requestWatchK(t, conn)}
	testkit.Eventually(t, "both wait", func() bool {
		p.watches.mu.Lock()
		defer p.watches.mu.Unlock()
		for _, streams := range p.watches.streams {
			return len(streams[0].watches) == 2
		}
		return false
	})
	close(late)
	for _, w := range []*testWatch{first, second} {
		if r, err := w.stream.Recv(); err != nil || !r.Created {
			t.Fatal(r, err)
		}
	}
	last := h.put("k", "v")
	first.until(last)
	second.until(last)
	first.exactly(before, last)
	second.exactly(last, last)
}

// moveLog is a log output that signals when a watch moves to another member.
type moveLog chan struct{}

func (l moveLog) Write(line []byte) (int, error) {
	if strings.Contains(string(line), "moving a watch stream to another member") {
		select {
		case l <- struct{}{}:
		default:
		}
	}
	return len(line), nil
}

// The watch survives a short outage, such as a restart of the only member, but not a longer one.
func TestWatchThatRequiresALeaderSurvivesAShortOutage(t *testing.T) {
	for _, patience := range []time.Duration{time.Hour, 0} {
		h, looking := newHistory(), make(moveLog, 1)
		member := startFake(t, h)
		p, conn := startProxy(t, Options{}, member)
		p.watches.mu.Lock() // The readers of these fields hold this lock.
		p.watches.noLeaderTimeout, p.endpoints.dialTimeout = patience, time.Millisecond
		p.watches.log = slog.New(slog.NewTextHandler(looking, &slog.HandlerOptions{Level: slog.LevelDebug}))
		p.watches.mu.Unlock()
		s := requestWatchK(t, conn, "hasleader", "true")
		if r, err := s.Recv(); err != nil || !r.Created {
			t.Fatal(r, err)
		}
		reported := make(chan error, 1)
		go func() {
			_, err := s.Recv()
			reported <- err
		}()
		p.endpoints.replace(nil)
		if patience == 0 {
			if err := <-reported; status.Convert(err).Message() != status.Convert(errNoLeader).Message() {
				t.Errorf("without members it ends with %v", err)
			}
			continue
		}
		select {
		case <-looking:
		case err := <-reported:
			t.Fatalf("it ends with %v", err)
		}
		h.put("k", "v")
		p.endpoints.replace([]string{member.address})
		if err := <-reported; err != nil {
			t.Errorf("it ends with %v", err)
		}
	}
}
