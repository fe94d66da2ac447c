package proxy

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"kvd/internal/testkit"
)

var askProgress = &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}

// connectNarrowly returns a connection with small flow-control windows.
func connectNarrowly(t *testing.T, address string) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithStaticStreamWindowSize(64<<10), grpc.WithStaticConnWindowSize(64<<10),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30))) // The missed events may arrive in one message.
	testkit.Must(t, err)
	t.Cleanup(func() { conn.Close() })
	return conn
}

// sent reports whether no client has queued messages.
func sent(p *Proxy) bool {
	p.streams.mu.Lock()
	defer p.streams.mu.Unlock()
	for s := range p.streams.open {
		if s.bytes.Load() > 0 {
			return false
		}
	}
	return true
}

// Events that followed the progress request did not fit into the queue, and were still unsent when
// the progress response arrived.
func TestNoProgressIsSentForAWatchThatStartsToLag(t *testing.T) {
	h, large := newHistory(), string(make([]byte, 100<<10))
	h.asked = func(deliver func() error) {
		for _, at, _ := h.from(1<<40, "k"); at < 5; { // Revision 4 is being sent, and 5 does not fit.
			at = h.put("k", large)
			if err := deliver(); err != nil {
				t.Error(err)
			}
		}
	}
	p, conn := startProxy(t, Options{WatchBuffer: 4 << 10}, startFake(t, h))
	narrow := connectNarrowly(t, conn.Target())
	w, reader := watchK(t, narrow, 0), watchK(t, conn, 0)
	for range 2 { // This fills the window of the client that does not read.
		reader.until(h.put("k", large))
		testkit.Eventually(t, "it is sent", func() bool { return sent(p) })
	}
	testkit.Must(t, w.stream.Send(askProgress))
	reader.until(5)
	for next := int64(2); next <= 5; {
		r := testkit.Value(w.stream.Recv())(t)
		if r.WatchId == -1 && r.Header.Revision >= next {
			t.Errorf("progress %d was reported before event %d", r.Header.Revision, next)
		}
		for _, e := range r.Events {
			if e.Kv.ModRevision != next {
				t.Fatalf("got event %d, want %d", e.Kv.ModRevision, next)
			}
			next++
		}
	}
}

// A member behaves the same way.
func TestNoProgressIsNotifiedBeforeTheStartRevision(t *testing.T) {
	h := newHistory()
	h.tick = make(chan struct{})
	_, conn := startProxy(t, Options{}, startFake(t, h))
	s := testkit.Value(pb.NewWatchClient(conn).Watch(t.Context()))(t)
	for _, start := range []int64{0, 4} {
		create := &pb.WatchCreateRequest{Key: []byte("k"), StartRevision: start, ProgressNotify: true}
		testkit.Must(t, s.Send(createRequest(create)))
		if r, err := s.Recv(); err != nil || !r.Created {
			t.Fatal(r, err)
		}
	}
	h.tick <- struct{}{}
	h.put("k", "v")
	for reported := 0; ; {
		r := testkit.Value(s.Recv())(t)
		if len(r.Events) > 0 {
			if reported != 1 {
				t.Errorf("progress was reported %d times", reported)
			}
			return
		}
		if reported++; r.WatchId != 0 {
			t.Errorf("progress %d was reported to a watch that starts at 4", r.Header.Revision)
		}
	}
}
