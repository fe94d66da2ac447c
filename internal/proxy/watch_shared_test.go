package proxy

import (
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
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
	watches := 0
	for _, m := range members {
		if n := counted(m, func() int { return m.watches }); n > 0 {
			watches += n
			m.server.Stop()
		}
	}
	if watches != 1 {
		t.Fatalf("they have %d watches at members", watches)
	}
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

// The member fails before it has confirmed the watch to the joining client, and the next member has
// compacted the requested revision.
func TestLateSubscriberIsCreatedBeforeItIsCanceledAsCompacted(t *testing.T) {
	h := newHistory()
	var once sync.Once
	h.probe = func() (err error) {
		once.Do(func() {
			h.compact(15)
			err = status.Error(codes.Unknown, "lost")
		})
		return err
	}
	_, conn := startProxy(t, Options{}, startFake(t, h))
	watchK(t, conn, 0)
	for range 18 {
		h.put("other", "v")
	}
	if at := watchK(t, conn, 10).compactedAt(); at != 15 {
		t.Errorf("canceled for a compaction at %d", at)
	}
}

// The revision that such a watch reads next may be compacted.
func TestAWatchThatHasLostItsMemberAdmitsNoSubscriber(t *testing.T) {
	h := newHistory()
	p, _ := startProxy(t, Options{}, startFake(t, h))
	ws := p.watches
	upstreamOf := func(next int64) (*upstreamWatch, *subscription) {
		s := &subscription{subscriber: &clientWatch{}, confirmed: true, next: next}
		u := &upstreamWatch{set: ws, cancel: func() {}, next: next, revision: next, live: true, opened: true, subscriptions: map[*subscription]bool{s: true}, wake: make(chan struct{}, 1)}
		s.upstream = u
		ws.shared[watchKey{}] = append(ws.shared[watchKey{}], u)
		return u, s
	}
	lost, _ := upstreamOf(5)
	lost.lost(nil)
	well, s := upstreamOf(9)
	ws.mu.Lock()
	defer ws.mu.Unlock()
	well.mergeLocked()
	if s.upstream != well {
		t.Error("it has left a member that serves it")
	}
	if lost.coversLocked(9) {
		t.Error("another joins it")
	}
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
