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

// This also holds if the watch joins one that a member has created but not yet confirmed.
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
		for _, upstreams := range p.watches.shared {
			return len(upstreams[0].subscriptions) == 2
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
	if strings.Contains(string(line), "moving a watch to another member") {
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
