package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/sim/plan"
)

// runTransactions reads a few keys, and updates them with compare-and-swap.
func (c *clients) runTransactions() {
	lastSeen := map[string]int64{}
	c.repeat(200*time.Millisecond, func(ctx context.Context, e *endpoint) {
		key := fmt.Sprint("register/", rand.N(3))
		get := &pb.RangeRequest{Key: []byte(key)}
		x := newExchange(e.host)
		if rand.N(2) == 0 {
			if response, err := pb.NewKVClient(e).Range(ctx, get); err == nil && x.answeredBy(response.Header) {
				x.history.keys.complete(e.host, response.Header.Revision, x.least)
				x.history.keys.recordRead(e.host, key, response, response.Header.Revision)
			}
			return
		}
		expected := lastSeen[key]
		put := &pb.PutRequest{Key: get.Key, Value: c.newValue(0)}
		read := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: get}}
		response, err := pb.NewKVClient(e).Txn(ctx, &pb.TxnRequest{
			Compare: []*pb.Compare{{
				Key: get.Key, Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{ModRevision: expected},
			}},
			Success: []*pb.RequestOp{read, {Request: &pb.RequestOp_RequestPut{RequestPut: put}}},
			Failure: []*pb.RequestOp{read},
		})
		if err == nil && x.answeredBy(response.Header) {
			lastSeen[key] = c.checkSwap(x, put, expected, response)
		}
	})
}

// checkSwap checks the response to a compare-and-swap, and returns the key's revision.
func (c *clients) checkSwap(x exchange, put *pb.PutRequest, expected int64, response *pb.TxnResponse) int64 {
	keys := &x.history.keys
	revision := response.Header.Revision
	before := response.Responses[0].GetResponseRange()
	var found int64
	for _, kv := range before.Kvs {
		found = kv.ModRevision
	}
	if response.Succeeded != (found == expected) {
		c.failf(plan.NotLinearizable, "%v finds revision %d of %s, but its comparison with %d is %t",
			x.host, found, put.Key, expected, response.Succeeded)
	}
	if !response.Succeeded {
		keys.complete(x.host, revision, x.least)
		keys.recordRead(x.host, string(put.Key), before, revision)
		return found
	}
	keys.complete(x.host, revision, x.least+1)
	keys.recordRead(x.host, string(put.Key), before, revision-1)
	keys.recordWrite(x.host, revision, put.Key, put.Value)
	return revision
}

// runWatches watches all keys for a few seconds at a time, from now or from a recent revision.
func (c *clients) runWatches() {
	for {
		c.sleep(rand.N(3 * time.Second))
		h := c.pickHost()
		go c.request(h, time.Second+rand.N(5*time.Second), c.watch)
		if rand.N(8) == 0 || h.impairments > 0 {
			c.request(h, time.Second, c.watchWhileBusy)
		}
	}
}

// watchWhileBusy starts many watches while the member applies a steady stream of writes.
func (c *clients) watchWhileBusy(ctx context.Context, e *endpoint) {
	for range 4 {
		go func() {
			for i := 0; i < 10 && c.writeLedger(ctx, e.host, pb.NewKVClient(e), 0); i++ {
				go c.request(e.host, 200*time.Millisecond, c.watch)
			}
		}()
	}
	<-ctx.Done()
}

func (c *clients) watch(ctx context.Context, e *endpoint) {
	x := newExchange(e.host)
	create := &pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}}
	if x.least > 30 && rand.N(2) == 0 {
		create.StartRevision = x.least - rand.N[int64](10)
	}
	request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
	stream, err := pb.NewWatchClient(e).Watch(ctx)
	if err != nil || stream.Send(request) != nil {
		return
	}
	go func() {
		progress := &pb.WatchRequest{
			RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}},
		}
		for pause := time.Millisecond; stream.Send(progress) == nil && ctx.Err() == nil; pause = min(2*pause, time.Second) {
			time.Sleep(rand.N(pause))
		}
	}()
	w := watcher{clients: c, start: create.StartRevision}
	began := c.now()
	time.AfterFunc(time.Second, func() { w.due = e.host.status.revision })
	for {
		response, err := stream.Recv()
		if response.GetCreated() && x.history == nil {
			x = newExchange(e.host)
		}
		if err != nil || response.Canceled || !x.answeredBy(response.Header) {
			break
		}
		w.check(x, response)
	}
	wasHealthy := c.lastChange < began && e.host.isAvailable() && e.host.isServing()
	hadTime := ctx.Err() != nil && c.now()-began > 3*time.Second
	isOverdue := 0 < w.next && w.next <= w.due
	if hadTime && wasHealthy && isOverdue && x.history.isContiguous() {
		c.failf(plan.WatchBroken, "%v has applied revision %d, but has not delivered revision %d for seconds",
			e.host, w.due, w.next)
	}
}

// A watcher checks the responses of a watch on all keys, in which no revision may be missing.
type watcher struct {
	*clients
	start int64 // 0 for a watch from now
	// next is the revision of the next event, or 0 before the watch is created.
	next      int64
	delivered int64 // the revision of the last event
	due       int64 // the revision that the member had a second after the watch was requested
}

func (w *watcher) check(x exchange, response *pb.WatchResponse) {
	h := x.host
	revision := response.Header.Revision
	switch {
	case response.Created && w.start > 0:
		w.next = w.start
	case response.Created:
		w.next = revision + 1
		// A member may lag, but not behind the time when it was added.
		if added := x.history.addedAt[h.id()]; revision < added {
			w.failf(plan.WatchBroken, "%v starts a watch from now at revision %d, but was added after revision %d",
				h, revision, added)
		}
	case len(response.Events) == 0 && revision < w.delivered:
		w.failf(plan.WatchBroken, "%v reports progress at revision %d after an event of revision %d",
			h, revision, w.delivered)
	case len(response.Events) == 0 && w.next > 0 && revision >= w.next && x.history.isContiguous():
		w.failf(plan.WatchBroken, "%v reports progress at revision %d before the event of revision %d", h, revision, w.next)
	}
	for _, event := range response.Events {
		at := event.Kv.ModRevision
		if at < w.next || at > w.next && x.history.isContiguous() {
			w.failf(plan.WatchBroken, "%v delivers revision %d instead of %d", h, at, w.next)
		}
		x.history.keys.recordWrite(h, at, event.Kv.Key, event.Kv.Value)
		w.delivered = at
		w.next = at + 1
		w.count(plan.CheckedEvents)
	}
}

func (c *clients) runCompactions() {
	c.repeat(10*time.Second, func(ctx context.Context, e *endpoint) {
		if revision := newExchange(e.host).least - rand.N[int64](20); revision > 0 {
			_, _ = pb.NewKVClient(e).Compact(ctx, &pb.CompactionRequest{Revision: revision})
		}
	})
}

// runSnapshots saves snapshots, as a backup job does.
func (c *clients) runSnapshots() {
	c.repeat(3*time.Second, func(ctx context.Context, e *endpoint) {
		if e.host.isServing() && rand.N(5) > 0 {
			return
		}
		database, err := saveSnapshot(ctx, e, 0)
		if err != nil {
			return
		}
		if !bytes.Contains(database, []byte(markerKey)) && e.host.history() == c.histories.all[0] {
			c.failf(plan.SnapshotEmpty, "%v has sent a snapshot of %d bytes without the cluster's keys",
				e.host, len(database))
		}
		c.count(plan.CheckedSnapshots)
	})
}

// saveSnapshot opens the stream, and sends its request after a delay.
func saveSnapshot(ctx context.Context, e *endpoint, delay time.Duration) (database []byte, err error) {
	stream, err := e.NewStream(ctx, &pb.Maintenance_ServiceDesc.Streams[0], pb.Maintenance_Snapshot_FullMethodName)
	if err != nil {
		return nil, err
	}
	time.Sleep(delay)
	err = errors.Join(stream.SendMsg(&pb.SnapshotRequest{}), stream.CloseSend())
	for err == nil {
		var part pb.SnapshotResponse
		err = stream.RecvMsg(&part)
		database = append(database, part.Blob...)
		if errors.Is(err, io.EOF) && len(database) > 0 {
			return database, nil
		}
	}
	return nil, err
}
