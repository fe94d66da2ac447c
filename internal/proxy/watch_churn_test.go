package proxy

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

// Watchers of a few keys start at past, current and future revisions while the history is
// compacted. Each must see every event of its key from its start revision on, exactly once and in
// order. Only a watcher that asks for a compacted revision gets a compaction error.
func TestWatchChurnDeliversEachEventOnceInOrder(t *testing.T) {
	for _, members := range []int{1, 3} {
		t.Run(fmt.Sprintf("members=%d", members), func(t *testing.T) {
			h := newHistory()
			h.behind = func() <-chan struct{} { // like etcd, which syncs such watchers periodically
				late := make(chan struct{})
				time.AfterFunc(rand.N(5*time.Millisecond), func() { close(late) })
				return late
			}
			var all []*fakeMember
			for range members {
				all = append(all, startFake(t, h))
			}
			_, conn := startProxy(t, Options{}, all...)
			ctx, cancel := context.WithCancel(t.Context())
			var cluster, visitors sync.WaitGroup
			cluster.Go(func() {
				for ctx.Err() == nil {
					if at := h.put(fmt.Sprint("k", rand.IntN(2)), "v"); rand.IntN(10) == 0 {
						h.compact(max(h.compactRevision(), at-rand.Int64N(20)))
					}
					time.Sleep(rand.N(time.Millisecond))
				}
			})
			for _, m := range all[1:] {
				cluster.Go(func() {
					for ctx.Err() == nil {
						time.Sleep(rand.N(300 * time.Millisecond))
						m.lose()
					}
				})
			}
			end := time.Now().Add(2 * time.Second)
			for range 40 {
				visitors.Go(func() {
					for time.Now().Before(end) && !t.Failed() {
						visit(t, conn, h, members > 1)
					}
				})
			}
			visitors.Wait()
			cancel()
			cluster.Wait()
		})
	}
}

// visit watches a key until it has seen some events. If its member fails, the watch resumes from a
// past revision, which may have been compacted.
func visit(t *testing.T, conn *grpc.ClientConn, h *history, lost bool) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	s, err := pb.NewWatchClient(conn).Watch(ctx)
	if err != nil {
		t.Error(err)
		return
	}
	key, start, stay := fmt.Sprint("k", rand.IntN(2)), int64(0), rand.IntN(50)
	if _, newest, _ := h.from(1<<40, key); rand.IntN(3) > 0 {
		start = max(1, newest+5-rand.Int64N(30))
	}
	create := &pb.WatchCreateRequest{Key: []byte(key), StartRevision: start}
	if err := s.Send(createRequest(create)); err != nil {
		t.Error(err)
		return
	}
	for next, seen := start, 0; seen <= stay; {
		r, err := s.Recv()
		switch {
		case err != nil:
			t.Errorf("from %d on, at %d after %d events: %v", start, next, seen, err)
			return
		case r.Created && start == 0:
			next = r.Header.Revision + 1
		case r.Canceled && (next >= r.CompactRevision || !lost && (start == 0 || seen > 0 || start > r.Header.Revision)):
			t.Errorf("from %d on, at %d after %d events, canceled for a compaction at %d", start, next, seen, r.CompactRevision)
			return
		case r.Canceled:
			return
		}
		for _, e := range r.Events {
			want, _, _ := h.from(next, key)
			if len(want) == 0 || want[0].Kv.ModRevision != e.Kv.ModRevision {
				t.Errorf("from %d on, at %d after %d events, came revision %d", start, next, seen, e.Kv.ModRevision)
				return
			}
			next, seen = e.Kv.ModRevision+1, seen+1
		}
	}
}
