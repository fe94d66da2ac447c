package main

import (
	"bytes"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/encoding/protowire"

	"kvd/test/oracle"
)

func replayRows() []row {
	noPuts := []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NOPUT}
	// replay is a row in which watchers read the history of a prefix, with the options that set chooses.
	replay := func(name, where, prefix string, watchers int, set func(*store, *pb.WatchCreateRequest)) row {
		return row{name: "watch-" + name, covers: "Watch", where: where, linear: prefix != busyPrefix, run: func(t *turn) {
			req := &pb.WatchCreateRequest{Key: []byte(prefix), RangeEnd: prefixEnd(prefix), StartRevision: 2}
			set(t.store, req)
			want := t.store.events(req)
			t.timed(func() {
				t.parallel(watchers, func(t *turn, _ int) { t.wantEvents(req, t.events(t.open(oracle.Watch(req)), len(want)), want) })
			})
		}}
	}
	plain := func(*store, *pb.WatchCreateRequest) {}
	return []row{
		replay("replay", "grpc @ small large; json websocket proxy @ small", dataPrefix, 1, plain),
		replay("replay-tenth", "grpc @ small large", tenthPrefix, 1, plain),
		replay("replay-prev-kv", "grpc @ small", dataPrefix, 1, func(_ *store, r *pb.WatchCreateRequest) { r.PrevKv = true }),
		replay("replay-filter", "grpc @ small", dataPrefix, 1, func(_ *store, r *pb.WatchCreateRequest) { r.Filters = noPuts }),
		replay("resume-200", "grpc @ small", busyPrefix, 200, func(s *store, r *pb.WatchCreateRequest) {
			r.StartRevision = s.busyRevision
		}),
		{name: "watch-resume-overlapping", where: "grpc @ small", run: resumesOverlapping},
		{name: "watch-replay", covers: "kvctl watch", where: "kvctl @ small", run: func(t *turn) {
			var want []byte
			req := &pb.WatchCreateRequest{Key: []byte(dataPrefix), RangeEnd: prefixEnd(dataPrefix), StartRevision: 2}
			for _, e := range t.store.events(req) {
				want = fmt.Appendf(want, "%s\n%s\n%s\n", e.Type, e.Kv.Key, e.Kv.Value)
			}
			c, total := t.ctl("watch --rev=2 --prefix", dataPrefix), bytes.Count(want, []byte("\n"))
			c.until = func(lines int) bool { return lines >= total }
			var got []byte
			t.timed(func() { got = t.run(c) })
			t.want(bytes.Equal(got, want), "wrong events: %.300q", got)
		}},
		{name: "watch-create-cancel", where: "grpc websocket proxy @ small", n: 100, run: func(t *turn) {
			s := t.watch(&pb.WatchCreateRequest{Key: []byte(t.scratch)})
			t.each(func(t *turn, _ int) {
				s.send(t, oracle.Watch(&pb.WatchCreateRequest{Key: anyKey(t).Key}))
				created := receive[*pb.WatchResponse](t, s)
				cancel := &pb.WatchCancelRequest{WatchId: created.WatchId}
				s.send(t, &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: cancel}})
				t.want(created.Created && receive[*pb.WatchResponse](t, s).Canceled, "the watch was not created and canceled")
			})
		}},
		{name: "watch-progress", where: "grpc websocket @ small", n: 200, run: func(t *turn) {
			s := t.watch(&pb.WatchCreateRequest{Key: []byte(t.scratch)})
			t.each(func(t *turn, _ int) {
				s.send(t, oracle.ProgressRequest())
				t.want(receive[*pb.WatchResponse](t, s).Header.Revision >= t.store.revision(), "the progress is behind the store")
			})
		}},
	}
}

// resumesOverlapping times watchers that each resume at another key of the busy range, so that no two get the same events.
func resumesOverlapping(t *turn) {
	keys := t.store.below(busyPrefix)
	requests, want := make([]*pb.WatchCreateRequest, len(keys)/10), make([][]*mvccpb.Event, len(keys)/10)
	for i := range requests {
		requests[i] = &pb.WatchCreateRequest{Key: keys[i].Key, RangeEnd: prefixEnd(busyPrefix), StartRevision: t.store.busyRevision}
		want[i] = t.store.events(requests[i])
	}
	t.timed(func() {
		t.parallel(len(requests), func(t *turn, i int) {
			t.wantEvents(requests[i], t.events(t.open(oracle.Watch(requests[i])), len(want[i])), want[i])
		})
	})
}

func liveWatchRows() []row {
	return []row{
		{name: "watch-live", where: "grpc json websocket proxy @ small; grpc @ three follower", n: 60, run: watchesLive(1, false)},
		{name: "watch-live-50", where: "grpc json websocket proxy @ small; grpc json @ tls", n: 40, run: watchesLive(50, false)},
		{name: "watch-live-prev-kv", where: "grpc json @ small", n: 60, run: watchesLive(1, true)},
		{name: "watch-live-filter", where: "grpc @ small", n: 60, run: watchesLive(50, false, pb.WatchCreateRequest_NOPUT)},
	}
}

// watchesLive times changes to one key, together with their delivery to the watchers. The last change deletes the key.
func watchesLive(watchers int, prevKV bool, filters ...pb.WatchCreateRequest_FilterType) func(*turn) {
	return func(t *turn) {
		req := &pb.WatchCreateRequest{Key: []byte(t.scratch), RangeEnd: prefixEnd(t.scratch), PrevKv: prevKV, Filters: filters}
		last := t.create(1, 0)[0]
		var changes, want []*mvccpb.Event
		for i := range t.n {
			kv := &mvccpb.KeyValue{Key: last.Key, ModRevision: last.ModRevision + 1}
			e := &mvccpb.Event{Type: mvccpb.Event_DELETE, Kv: kv, PrevKv: last}
			if i < t.n-1 {
				e.Type, kv.Value = mvccpb.Event_PUT, t.store.value(t.rand)
				kv.CreateRevision, kv.Version = last.CreateRevision, last.Version+1
			}
			changes, last = append(changes, e), kv
			if passes(req, e) {
				want = append(want, e)
			}
		}
		var streams []openStream
		for range watchers {
			streams = append(streams, t.watch(req))
		}
		t.timed(func() {
			t.parallel(watchers+1, func(t *turn, i int) {
				if i < watchers {
					t.wantEvents(req, t.events(streams[i], len(want)), want)
					return
				}
				for _, e := range changes[:len(changes)-1] {
					t.direct().send(&pb.PutRequest{Key: e.Kv.Key, Value: e.Kv.Value})
				}
				t.direct().send(&pb.DeleteRangeRequest{Key: last.Key})
			})
		})
	}
}

// watch opens a stream with one watch, and waits until that exists.
func (t *turn) watch(req *pb.WatchCreateRequest) openStream {
	s := t.open(oracle.Watch(req))
	resp := receive[*pb.WatchResponse](t, s)
	t.want(resp.Created && !resp.Canceled, "the watch was not created: %v", resp)
	return s
}

// events receives at least n events. It only counts them, because decoding would take longer than the server's work.
func (t *turn) events(s openStream, n int) (answers []answer) {
	for n > 0 {
		a, ok := s.next(t)
		t.want(ok, "the watch has ended early")
		count := t.countEvents(a.bytes)
		if count == 0 {
			resp := decode[*pb.WatchResponse](t, a)
			t.want(!resp.Canceled, "the watch was canceled: %v", resp)
		}
		answers, n = append(answers, a), n-count
	}
	return answers
}

// countEvents returns the number of events in an encoded WatchResponse.
func (t *turn) countEvents(data []byte) (n int) {
	if t.via == viaJSON || t.via == viaWebSocket {
		return bytes.Count(data, []byte(`"kv":`))
	}
	const eventsField = 11
	for len(data) > 0 {
		field, _, size := protowire.ConsumeField(data)
		t.must(protowire.ParseError(size))
		if field == eventsField {
			n++
		}
		data = data[size:]
	}
	return n
}

func (t *turn) wantEvents(req *pb.WatchCreateRequest, answers []answer, want []*mvccpb.Event) {
	t.later(func() {
		var got []*mvccpb.Event
		for _, a := range answers {
			got = append(got, decode[*pb.WatchResponse](t, a).Events...)
		}
		t.want(slices.EqualFunc(got, want, func(a, b *mvccpb.Event) bool {
			return a.Type == b.Type && sameKeyValue(a.Kv, b.Kv) && (!req.PrevKv || sameKeyValue(a.PrevKv, b.PrevKv))
		}), "the %d events are not the %d of the model", len(got), len(want))
	})
}
