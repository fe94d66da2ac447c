package api

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"kvd/internal/limit/admission"
	"kvd/internal/state/watch"
	"kvd/internal/testkit"
)

// The deletion in these tests has 1 MB of previous values, and is revision 22.
const largeKeys, largeValue = 20, 50_000

func serveLarge(t *testing.T, rangeBytes int64) (*grpc.ClientConn, *Server) {
	t.Helper()
	conn, s := serving(t, newFakeMember(t).withHub(watch.Options{LargeBytes: 100_000}), Options{RangeBytes: rangeBytes},
		grpc.WithInitialWindowSize(64<<10)) // so that unread data stays on the member
	for i := range largeKeys {
		put(t, pb.NewKVClient(conn), fmt.Sprintf("k%02d", i), strings.Repeat("x", largeValue))
	}
	testkit.Value(pb.NewKVClient(conn).DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}))(t)
	put(t, pb.NewKVClient(conn), "k", "after")
	return conn, s
}

func watchLarge(ctx context.Context, t *testing.T, conn grpc.ClientConnInterface, fragment bool) *watchClient {
	t.Helper()
	w := &watchClient{t: t, stream: testkit.Value(pb.NewWatchClient(conn).Watch(ctx))(t)}
	w.create(&pb.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte("l"), StartRevision: 22, PrevKv: true, Fragment: fragment})
	w.expect(`header{revision:23} created:true`)
	return w
}

// expectDeletion returns the number of responses that carried the deletion.
func (w *watchClient) expectDeletion() (responses int) {
	w.t.Helper()
	for events := 0; events < largeKeys; responses++ {
		m := testkit.Value(w.stream.Recv())(w.t)
		for _, e := range m.Events {
			if string(e.Kv.Key) != fmt.Sprintf("k%02d", events) || len(e.PrevKv.GetValue()) != largeValue {
				w.t.Fatalf("event %d is of %s", events, e.Kv.Key)
			}
			events++
		}
		if m.Canceled || m.Header.Revision != 22 || m.Fragment != (events < largeKeys) {
			w.t.Fatalf("after %d events: header %v, fragment %t, reason %q", events, m.Header, m.Fragment, m.CancelReason)
		}
	}
	w.expect(`header{revision:23} events{kv{key:"k" value:"after" create_revision:23 mod_revision:23 version:1}}`)
	return responses
}

func TestFragmentsOfALargeRevisionNeedLittleMemory(t *testing.T) {
	conn, _ := serveLarge(t, 400_000)
	if n := watchLarge(t.Context(), t, conn, true).expectDeletion(); n != 4 {
		t.Errorf("%d fragments", n)
	}
}

func TestARevisionThatCannotFitCancelsItsWatcherAsCompacted(t *testing.T) {
	conn, s := serveLarge(t, 400_000)
	w := watchLarge(t.Context(), t, conn, false)
	m := testkit.Value(w.stream.Recv())(t)
	if !m.Canceled || m.CompactRevision != 23 || len(m.Events) > 0 || !strings.Contains(m.CancelReason, "range-memory-bytes (400000)") {
		t.Fatalf("got %v", m)
	}
	w.cancel(0)
	w.expect(`header{revision:23} canceled:true`) // The later event is not delivered.
	w.create(&pb.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte("l"), StartRevision: m.CompactRevision})
	w.expect(`header{revision:23} watch_id:1 created:true`)
	w.expect(`header{revision:23} watch_id:1 events{kv{key:"k" value:"after" create_revision:23 mod_revision:23 version:1}}`)
	if used := s.watches.budget.Used(); used != 0 {
		t.Errorf("%d bytes are still counted", used)
	}
}

func TestWatchersOfALargeRevisionQueueForMemory(t *testing.T) {
	const rangeBytes = 1_500_000
	conn, s := serveLarge(t, rangeBytes)
	budget := s.watches.budget
	ctx, leave := context.WithCancel(t.Context())
	defer leave()
	watchLarge(ctx, t, conn, false) // This watcher never reads.
	testkit.Eventually(t, "the unread response counts", func() bool { return budget.Used() > largeKeys*largeValue })
	done := make(chan int)
	for range 5 {
		w := watchLarge(t.Context(), t, conn, false)
		go func() {
			m, _ := w.stream.Recv()
			done <- len(m.GetEvents())
		}()
	}
	select {
	case <-done:
		t.Fatal("two responses were in memory at once")
	case <-time.After(100 * time.Millisecond):
	}
	leave()
	for range 5 {
		if n := <-done; n != largeKeys {
			t.Errorf("a response has %d events", n)
		}
	}
	testkit.Eventually(t, "the memory is given back", func() bool { return budget.Used() == 0 })
}

func TestALargeRevisionInJSONIsChargedUntilItIsDelivered(t *testing.T) {
	_, s := serveLarge(t, 4_000_000)
	w := watchLarge(t.Context(), t, s.Local(), false)
	if m := testkit.Value(w.stream.Recv())(t); len(m.Events) != largeKeys {
		t.Fatalf("%d events", len(m.Events))
	}
	if used := s.watches.budget.Used(); used < admission.DecodedCostFactor*largeKeys*largeValue {
		t.Errorf("%d bytes are counted", used)
	}
	testkit.Value(w.stream.Recv())(t)
	if used := s.watches.budget.Used(); used != 0 {
		t.Errorf("%d bytes are still counted", used)
	}
}
