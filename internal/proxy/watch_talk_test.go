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

// A stream with a small buffer creates and cancels watches while it requests progress. No event may
// be missed, repeated or sent to a canceled watch, and no progress notification may cover an event
// that is still to come.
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
				converse(t, conn, h, end)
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
		return len(p.watches.shared) == 0 && p.deps.Metrics.memberWatches.Write(&m) == nil && m.GetGauge().GetValue() == 0
	})
}

// observedWatch is the state of a watch as its client sees it.
type observedWatch struct {
	key      string
	next     int64
	canceled bool // The cancellation is not confirmed yet.
}

// converse runs one stream, and fails if it receives nothing for a long time.
func converse(t *testing.T, conn *grpc.ClientConn, h *history, end time.Time) {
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
