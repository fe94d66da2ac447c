package proxy

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	dto "github.com/prometheus/client_model/go"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"kvd/internal/testkit"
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
						watchBriefly(t, conn, h, members > 1)
					}
				})
			}
			visitors.Wait()
			cancel()
			cluster.Wait()
		})
	}
}

// watchBriefly watches a key until it has seen some events. If its member fails, the watch resumes from a
// past revision, which may have been compacted.
func watchBriefly(t *testing.T, conn *grpc.ClientConn, h *history, lost bool) {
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

// A stream with a small buffer creates and cancels watches while it requests progress. No event may
// be missed, repeated or sent to a canceled watch, and no progress notification may cover an event
// that is still to come, or be behind an earlier notification.
func TestStreamsOfManyWatchesGetConsistentResponses(t *testing.T) {
	h := newHistory()
	h.tick = make(chan struct{})
	members := []*fakeMember{startFake(t, h), startFake(t, h)}
	p, conn := startProxy(t, Options{WatchBuffer: 2 << 10}, members...)
	ctx, cancel := context.WithCancel(t.Context())
	var cluster, clients sync.WaitGroup
	cluster.Go(func() {
		for ctx.Err() == nil {
			h.put(fmt.Sprint("k", rand.IntN(2)), string(make([]byte, rand.IntN(1500))))
			select {
			case h.tick <- struct{}{}:
			case <-time.After(rand.N(time.Millisecond)):
			}
			if rand.IntN(500) == 0 {
				members[0].lose()
			}
		}
	})
	end := time.Now().Add(3 * time.Second)
	for range 20 {
		clients.Go(func() {
			for time.Now().Before(end) && !t.Failed() {
				exerciseStream(t, conn, h, end)
			}
		})
	}
	clients.Wait()
	cancel()
	cluster.Wait()
	testkit.Eventually(t, "no watch is left at a member", func() bool {
		p.watches.mu.Lock()
		defer p.watches.mu.Unlock()
		var m dto.Metric
		return len(p.watches.shared)+len(p.watches.streams)+len(p.watches.catchingUp) == 0 && p.deps.Metrics.memberWatches.Write(&m) == nil && m.GetGauge().GetValue() == 0
	})
}

// observedWatch is the state of a watch as its client sees it.
type observedWatch struct {
	key      string
	next     int64
	canceled bool // The cancellation is not confirmed yet.
}

// exerciseStream runs one stream, and fails if it receives nothing for a long time.
func exerciseStream(t *testing.T, conn *grpc.ClientConn, h *history, end time.Time) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	const patience = time.Minute
	silence := time.AfterFunc(patience, cancel)
	defer silence.Stop()
	s, err := pb.NewWatchClient(conn).Watch(ctx)
	if err != nil {
		t.Error(err)
		return
	}
	all, requested, lastID := map[int64]*observedWatch{}, []*observedWatch{}, int64(0)
	reported := int64(0)
	for turn := 0; turn < 150 && time.Now().Before(end); turn++ {
		silence.Reset(patience)
		var r *pb.WatchRequest
		switch n := rand.IntN(10); {
		case n < 2 && len(all)+len(requested) < 5:
			lastID++
			w := &observedWatch{key: fmt.Sprint("k", rand.IntN(2))}
			if _, newest, _ := h.from(1<<40, ""); rand.IntN(2) == 0 {
				w.next = max(1, newest+10-rand.Int64N(40))
			}
			requested = append(requested, w)
			r = &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{
				Key: []byte(w.key), StartRevision: w.next, WatchId: lastID, ProgressNotify: rand.IntN(2) == 0,
			}}}
		case n < 4:
			if w := all[lastID]; w != nil && !w.canceled {
				w.canceled = true
				r = &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: lastID}}}
			}
		case n < 6:
			r = askProgress
		}
		if r != nil {
			if err := s.Send(r); err != nil {
				t.Error(err)
				return
			}
		}
		if len(all)+len(requested) == 0 {
			continue
		}
		resp, err := s.Recv()
		if err != nil {
			t.Errorf("with %d watches, and %d requested: %v", len(all), len(requested), err)
			return
		}
		if resp.Created && !resp.Canceled {
			w := requested[0]
			requested, all[resp.WatchId] = requested[1:], w
			if w.next == 0 {
				w.next = resp.Header.Revision + 1
			}
			continue
		}
		if !resp.Canceled && len(resp.Events) == 0 {
			if resp.Header.Revision < reported {
				t.Errorf("progress %d was reported after %d", resp.Header.Revision, reported)
			}
			reported = resp.Header.Revision
		}
		if err := checkResponse(all, resp, h); err != nil {
			t.Error(err)
			return
		}
	}
}

// checkResponse compares a response with the history.
func checkResponse(all map[int64]*observedWatch, r *pb.WatchResponse, h *history) error {
	w := all[r.WatchId]
	switch {
	case w == nil && r.WatchId != -1:
		return fmt.Errorf("of no watch: %v", r)
	case r.Canceled && !w.canceled:
		return fmt.Errorf("canceled unexpectedly: %v", r)
	case r.Canceled:
		delete(all, r.WatchId)
	case len(r.Events) == 0:
		for id, w := range all {
			if id != r.WatchId && r.WatchId != -1 || w.canceled {
				continue
			}
			if left, _, _ := h.from(w.next, w.key); len(left) > 0 && left[0].Kv.ModRevision <= r.Header.Revision {
				return fmt.Errorf("progress %d was reported before event %d", r.Header.Revision, left[0].Kv.ModRevision)
			}
		}
	}
	for _, e := range r.Events {
		if want, _, _ := h.from(w.next, w.key); len(want) == 0 || want[0].Kv.ModRevision != e.Kv.ModRevision {
			return fmt.Errorf("from %d on comes revision %d", w.next, e.Kv.ModRevision)
		}
		w.next = e.Kv.ModRevision + 1
	}
	return nil
}
