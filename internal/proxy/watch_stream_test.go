package proxy

import (
	"fmt"
	"testing"

	dto "github.com/prometheus/client_model/go"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"

	"kvd/internal/testkit"
	"kvd/internal/transport/rpc"
)

// A response that does not fit into a client's queue is counted only when the client gets it.
func TestOnlyEventsThatAreQueuedAreCounted(t *testing.T) {
	h, large := newHistory(), string(make([]byte, 100<<10))
	p, conn := startProxy(t, Options{WatchBuffer: 4 << 10}, startFake(t, h))
	narrow, err := grpc.NewClient(conn.Target(), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithStaticStreamWindowSize(64<<10), grpc.WithStaticConnWindowSize(64<<10),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30))) // The missed events may arrive in one message.
	testkit.Must(t, err)
	defer narrow.Close()
	w := watchK(t, narrow, 0)
	last := int64(0)
	testkit.Eventually(t, "the client lags", func() bool {
		last = h.put("k", large)
		p.streams.mu.Lock()
		defer p.streams.mu.Unlock()
		for s := range p.streams.open {
			s.mu.Lock()
			defer s.mu.Unlock()
			return len(s.lagging) > 0
		}
		return false
	})
	responses := 0
	for seen := int64(0); seen < last; responses++ {
		r := testkit.Value(w.stream.Recv())(t)
		seen = r.Events[len(r.Events)-1].Kv.ModRevision
	}
	p.watches.mu.Lock() // The lock is held until the delivered events are counted.
	defer p.watches.mu.Unlock()
	var m dto.Metric
	if err := p.deps.Metrics.events.Write(&m); err != nil || m.GetCounter().GetValue() != float64(responses) {
		t.Errorf("of %d responses %v are counted: %v", responses, m.GetCounter().GetValue(), err)
	}
}

// A response is encoded once for all watchers that have the same ID and want all its events. A
// watcher with another ID or fewer events gets its own response, and does not change the shared
// one.
func TestWatchersShareOnlyIdenticalResponses(t *testing.T) {
	event := func(revision int64) *mvccpb.Event {
		return &mvccpb.Event{Kv: &mvccpb.KeyValue{Key: []byte("k"), ModRevision: revision, Value: []byte("value")}}
	}
	data, err := proto.Marshal(&pb.WatchResponse{
		Header: &pb.ResponseHeader{Revision: 11, ClusterId: 7}, WatchId: 3, Events: []*mvccpb.Event{event(10), event(11)},
	})
	testkit.Must(t, err)
	n := testkit.Value(parseResponse(data))(t)
	var senders rpc.SendPool
	var first *byte
	for i, c := range []struct {
		id, next int64
		events   int
		shared   bool
	}{{0, 0, 2, false}, {0, 5, 2, true}, {4, 0, 2, false}, {0, 11, 1, false}, {0, 0, 2, false}, {0, 1, 2, true}, {-1, 0, 2, false}} {
		s := &watchStream{limit: 1 << 20}
		s.sender.Join(&senders, nil, func() {})
		w := &clientWatch{stream: s, id: c.id, subscription: subscription{next: c.next, confirmed: true}}
		if !w.events(n, true) || len(s.queue) != 1 {
			t.Fatalf("watcher %d was offered %d responses", i, len(s.queue))
		}
		var got pb.WatchResponse
		testkit.Must(t, proto.Unmarshal(s.queue[0].Data.Materialize(), &got))
		text := fmt.Sprintf("watcher %d: id %d, %d events, revision %d", i, got.WatchId, len(got.Events), got.Header.Revision)
		if got.WatchId != c.id || len(got.Events) != c.events || got.Header.Revision != 11 || got.Header.ClusterId != 7 || got.Events[c.events-1].Kv.ModRevision != 11 {
			t.Error(text)
		}
		at := &s.queue[0].Data[0].ReadOnlyData()[0]
		if (at == first) != c.shared {
			t.Errorf("%s: shared with the one before: %t", text, at == first)
		}
		first = at
	}
}

// An upstream watch keeps the newest header for as long as no event arrives.
func TestHeaderDoesNotRetainItsResponse(t *testing.T) {
	data, err := proto.Marshal(&pb.WatchResponse{
		Header: &pb.ResponseHeader{Revision: 11}, Events: []*mvccpb.Event{{Kv: &mvccpb.KeyValue{Value: make([]byte, 1<<20)}}},
	})
	testkit.Must(t, err)
	n, err := parseResponse(data)
	if err != nil || cap(n.header) > 1<<10 {
		t.Errorf("a header of %d bytes holds %d: %v", len(n.header), cap(n.header), err)
	}
}
