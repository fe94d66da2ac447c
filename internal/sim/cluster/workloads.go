package cluster

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/metadata"

	"kvd/internal/sim/plan"
	"kvd/internal/state/watch/eager"
)

// runTransactions reads a few keys, and updates them with compare-and-swap.
func (c *clients) runTransactions() {
	go c.readAtFormerLeaders()
	go c.repeat(8*time.Second, c.readDuringWrites)
	lastSeen := map[string]int64{}
	c.repeat(200*time.Millisecond, func(ctx context.Context, e *endpoint) {
		c.useRegister(ctx, e.host, pb.NewKVClient(e), lastSeen)
	})
}

func randomRegister() string { return fmt.Sprint("register/", rand.N(3)) }

// useRegister reads or swaps a register, and reports whether it has checked a response. lastSeen holds
// the revisions that the client expects.
func (c *clients) useRegister(ctx context.Context, h *host, kv pb.KVClient, lastSeen map[string]int64) bool {
	if oneIn(2) {
		return readRegister(ctx, h, kv)
	}
	key := randomRegister()
	expected := lastSeen[key]
	put := &pb.PutRequest{Key: []byte(key), Value: c.newValue(0)}
	read := rangeOp(&pb.RangeRequest{Key: put.Key})
	x := newExchange(h)
	response, err := kv.Txn(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{{
			Key: put.Key, Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{ModRevision: expected},
		}},
		Success: []*pb.RequestOp{read, putOp(put)},
		Failure: []*pb.RequestOp{read},
	})
	if err != nil || !x.answeredBy(response.Header) {
		return false
	}
	lastSeen[key] = c.checkSwap(x, put, expected, response)
	return true
}

// readRegister makes a linearizable read, and reports whether it has checked a response.
func readRegister(ctx context.Context, h *host, kv pb.KVClient) bool {
	key := randomRegister()
	// A member may serve a single key, a range and a transaction on different paths.
	op := rangeOp(&pb.RangeRequest{Key: []byte(key), RangeEnd: oneOf(nil, nil, []byte(key+"0"))})
	if oneIn(4) {
		op = txnOp(&pb.TxnRequest{Success: []*pb.RequestOp{op}})
	}
	x := newExchange(h)
	response, header, err := sendOp(ctx, kv, op)
	if err != nil || !x.answeredBy(header) {
		return false
	}
	if txn := response.GetResponseTxn(); txn != nil {
		response = txn.Responses[0]
	}
	x.history.keys.complete(h, header.Revision, x.least)
	x.history.keys.recordRead(h, key, response.GetResponseRange(), header.Revision)
	return true
}

// readDuringWrites keeps reads in flight at one member while the leader acknowledges writes. A read
// that shares the read index of an earlier one then misses a write.
func (c *clients) readDuringWrites(ctx context.Context, reader *endpoint) {
	read := func() { readRegister(ctx, reader.host, pb.NewKVClient(reader)) }
	c.request(cmp.Or(c.currentHistory().leader(), c.pickHost()), requestTimeout, func(ctx context.Context, e *endpoint) {
		var latency time.Duration
		for range 5 {
			sent := c.now()
			time.AfterFunc(rand.N(latency+1), read)
			if !c.writeLedger(ctx, e.host, pb.NewKVClient(e), 0) {
				return
			}
			latency = c.now() - sent
			go read()
		}
	})
	<-ctx.Done()
}

// readAtFormerLeaders reads at the former leaders as soon as a new one has acknowledged a write.
func (c *clients) readAtFormerLeaders() {
	const timeout = 10 * time.Second // A paused leader finds the request when it continues.
	read := func(ctx context.Context, e *endpoint) { readRegister(ctx, e.host, pb.NewKVClient(e)) }
	for {
		<-c.nextTerm.wait()
		history := c.currentHistory()
		leaders := slices.Collect(maps.Values(history.leaders))
		go c.request(cmp.Or(history.lastLeader(), c.pickHost()), timeout, func(ctx context.Context, e *endpoint) {
			if !c.writeLedger(ctx, e.host, pb.NewKVClient(e), 0) {
				return
			}
			for _, h := range c.hosts {
				if h != e.host && slices.Contains(leaders, h) {
					go c.request(h, timeout, read)
				}
			}
		})
	}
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
	create := &pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, ProgressNotify: !oneIn(3)}
	if x.least > 30 && rand.N(2) == 0 {
		create.StartRevision = x.least - rand.N[int64](10)
	}
	request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
	if oneIn(2) { // Unmarked notifications pass the same checks, but cannot be counted.
		ctx = markEagerProgress(ctx)
	}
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
	if hadTime && wasHealthy && isOverdue {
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
	eager     eagerCounter
}

func (w *watcher) check(x exchange, response *pb.WatchResponse) {
	h := x.host
	revision := response.Header.Revision
	switch {
	case response.Created && w.start > 0 && w.start == x.history.raisedTo:
		w.next = w.start + 1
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
	case len(response.Events) == 0 && w.next > 0 && revision >= w.next:
		w.failf(plan.WatchBroken, "%v reports progress at revision %d before the event of revision %d", h, revision, w.next)
	case response.WatchId == eager.MarkedID:
		w.eager.count(w.world, response.Header)
	}
	for rest := response.Events; len(rest) > 0; {
		at := rest[0].Kv.ModRevision
		n := 1
		for n < len(rest) && rest[n].Kv.ModRevision == at {
			n++
		}
		if h.runsEtcd() && w.start == 0 && w.delivered == 0 { // etcd fills in the header after the watch has begun.
			w.next = min(w.next, at)
		}
		if at != w.next {
			w.failf(plan.WatchBroken, "%v delivers revision %d instead of %d", h, at, w.next)
		}
		x.history.keys.recordRevision(h, at, rest[:n])
		rest = rest[n:]
		w.delivered = at
		w.next = at + 1
		w.count(plan.CheckedEvents)
	}
}

// markEagerProgress gives the eager notifications of a watch stream the watch ID eager.MarkedID.
func markEagerProgress(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, eager.Key, string(eager.Marked))
}

// An eagerCounter counts the eager notifications of one stream that have been checked.
type eagerCounter struct {
	term uint64 // of the previous notification
}

func (e *eagerCounter) count(w *world, header *pb.ResponseHeader) {
	w.count(plan.CheckedEager)
	if 0 < e.term && e.term < header.RaftTerm {
		w.count(plan.CheckedEagerTerms)
	}
	e.term = header.RaftTerm
}

func (c *clients) runCompactions() {
	c.repeat(10*time.Second, func(ctx context.Context, e *endpoint) {
		if revision := newExchange(e.host).least - rand.N[int64](20); revision > 0 {
			c.compact(ctx, e, revision)
		}
	})
}

func (c *clients) compact(ctx context.Context, e *endpoint, revision int64) {
	x := newExchange(e.host)
	response, err := pb.NewKVClient(e).Compact(ctx, &pb.CompactionRequest{Revision: revision, Physical: oneIn(2)})
	if err != nil || !x.answeredBy(response.Header) {
		return
	}
	if revision <= x.compacted {
		c.failf(plan.WrongResponse, "%v compacts at revision %d after a compaction at %d", e.host, revision, x.compacted)
	}
	x.history.keys.compacted = max(x.history.keys.compacted, revision)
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
