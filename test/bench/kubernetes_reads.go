package main

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/clock"
)

// watchesPerAPIServer includes the watches of resources that never change.
const watchesPerAPIServer = 65

// cacheWatch is an API server's watch of one resource.
type cacheWatch struct {
	resource resource
	stream   grpc.ClientStream
	received atomic.Int64 // events, other than the expiry of Kubernetes events
	revision atomic.Int64 // of the last response with events
}

// openWatches opens the watches of all API servers. They end with ctx.
func (a *apiServers) openWatches(ctx context.Context) error {
	for _, conns := range a.conns {
		// A watch starts at its member's revision, so the member must have applied all writes.
		barrier := request{appendRange(nil, []byte{0}, nil, 0, false)}
		if err := conns[0].Invoke(ctx, methodRange, &barrier, &reply{}); err != nil {
			return err
		}
		for r := range resource(watchesPerAPIServer) {
			s := space{prefix: fmt.Sprintf("/registry/unchanged%d/", r)}
			if r < resources {
				s = r.space()
			}
			stream, err := openWatch(ctx, conns[r%resources], appendCacheWatch(nil, []byte(s.prefix), s.end()))
			if err != nil {
				return err
			}
			if r < resources {
				a.watches = append(a.watches, &cacheWatch{resource: r, stream: stream})
			}
		}
	}
	return nil
}

// receive counts events until the stream ends, and says why it did.
func (w *cacheWatch) receive() error {
	out := reply{keep: true}
	for n := 0; ; n++ {
		if err := w.stream.RecvMsg(&out); err != nil {
			return err
		}
		if err := w.count(out.body); err != nil {
			return err
		}
		if n%sampleEvents == 0 {
			if err := checkEventValues(out.body); err != nil {
				return err
			}
		}
	}
}

// count adds up the events of a WatchResponse without copying their values.
func (w *cacheWatch) count(response []byte) error {
	var received, revision int64
	var inner error
	err := eachField(response, func(field protowire.Number, v uint64, event []byte) {
		if field == 4 && v != 0 {
			inner = errors.New("the server canceled the watcher")
		}
		if field != 11 || inner != nil {
			return
		}
		received++
		inner = eachField(event, func(field protowire.Number, v uint64, kv []byte) {
			if field == 1 && v == uint64(mvccpb.Event_DELETE) && w.resource == events {
				received--
			}
			if field == 2 {
				revision = varintField(kv, 3)
			}
		})
	})
	w.received.Add(received)
	if revision != 0 {
		w.revision.Store(revision)
	}
	return errors.Join(err, inner)
}

// varintField returns an integer field of a message, or 0.
func varintField(message []byte, number protowire.Number) (value int64) {
	_ = eachField(message, func(field protowire.Number, v uint64, _ []byte) {
		if field == number {
			value = int64(v)
		}
	})
	return value
}

// checkEventValues checks that the event of every put has its value, and that no event has the previous one.
func checkEventValues(body []byte) error {
	var r pb.WatchResponse
	if err := proto.Unmarshal(body, &r); err != nil {
		return err
	}
	for _, e := range r.Events {
		if e.PrevKv != nil || e.Type == mvccpb.Event_PUT && len(e.Kv.GetValue()) == 0 {
			return fmt.Errorf("the event of %s at revision %d lacks its value or has the previous one", e.Kv.GetKey(), e.Kv.GetModRevision())
		}
	}
	return nil
}

// awaitEvents waits until every watch has exactly one event for each write. No write may be
// in flight.
func (a *apiServers) awaitEvents(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, drainTimeout)
	defer cancel()
	for _, w := range a.watches {
		want := a.acknowledged[w.resource].Load()
		var err error
		for w.received.Load() < want && err == nil {
			err = clock.Sleep(ctx, 2*time.Millisecond)
		}
		if got := w.received.Load(); got != want {
			return fmt.Errorf("the watch of %s has %d events for %d writes", w.resource.space().prefix, got, want)
		}
	}
	return nil
}

// listAndCompact lists the pods through each API server in turn. After each list, it compacts
// up to the list's revision. It returns only with an error.
func (a *apiServers) listAndCompact(ctx context.Context) error {
	ticks := time.NewTicker(a.pageEvery)
	defer ticks.Stop()
	var compacted int64
	for n := 0; ; n++ {
		conn := a.conns[n%len(a.conns)][pods]
		revision, err := a.listPods(ctx, conn, ticks.C)
		if err != nil {
			return err
		}
		// Kubernetes keeps minutes of history. With seconds, a slow watch would be canceled.
		for _, w := range a.watches {
			revision = min(revision, w.revision.Load())
		}
		if revision <= compacted {
			continue
		}
		if err := conn.Invoke(ctx, methodCompact, &request{appendInt(nil, 1, revision)}, &reply{}); err != nil {
			return err
		}
		compacted = revision
	}
}

// listPods reads all pods at one revision, which it returns. It reads a page at each tick.
func (a *apiServers) listPods(ctx context.Context, conn *grpc.ClientConn, ticks <-chan time.Time) (int64, error) {
	var revision, missing int64
	out := reply{keep: true}
	for from := []byte(pods.space().prefix); revision == 0 || missing > 0; {
		select {
		case <-ctx.Done():
			return 0, ctx.Err()
		case <-ticks:
		}
		in := request{appendInt(appendRange(nil, from, pods.space().end(), int64(a.pageSize), false), 4, revision)}
		if err := conn.Invoke(ctx, methodRange, &in, &out); err != nil {
			return 0, err
		}
		var header, last []byte
		var got int64
		err := eachField(out.body, func(field protowire.Number, _ uint64, body []byte) {
			switch field {
			case 1:
				header = body
			case 2:
				last = body
				got++
			}
		})
		var kv mvccpb.KeyValue
		if err := errors.Join(err, proto.Unmarshal(last, &kv)); err != nil {
			return 0, err
		}
		count := varintField(out.body, 4)
		if revision == 0 {
			revision, missing = varintField(header, 3), count
		}
		if count != missing || got == 0 || got != min(missing, int64(a.pageSize)) {
			return 0, fmt.Errorf("the page at %q has %d pods and counts %d, but %d remain", from, got, count, missing)
		}
		from, missing = append(kv.Key, 0), missing-got
	}
	return revision, nil
}
