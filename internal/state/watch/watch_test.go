package watch

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/internal/state/mvcc"
	"kvd/internal/testkit"
)

func TestWatchCreatedThenEventsInOrder(t *testing.T) {
	k := newKeyspace(t, Options{})
	k.run()
	k.put("a/0", "before")
	k.settle()
	s := k.hub.NewSink()
	w := k.watch(s, Spec{Span: prefix("a/"), PrevKV: true})
	k.put("a/1", "x")
	k.put("b", "not wanted")
	k.put("a/1", "y")
	k.remove("a/1")
	if m := k.expect(s, Created, w); m.Revision != 2 {
		t.Errorf("created at revision %d, want 2", m.Revision)
	}
	k.settle()
	events := k.expectRevisions(s, w, 3, 5, 6)
	if events[0].PrevKv != nil || string(events[1].PrevKv.GetValue()) != "x" || string(events[2].PrevKv.GetValue()) != "y" {
		t.Errorf("wrong previous states: %v", events)
	}
	if events[2].Kv.ModRevision != 6 || events[2].Kv.Value != nil {
		t.Errorf("a deletion shows %v, want key and revision", events[2].Kv)
	}
}

func TestWatchFromTheRevisionOfAnAbandonedRecoveryIsCompacted(t *testing.T) {
	k := newKeyspace(t, Options{})
	k.run()
	k.put("k", "")
	k.settle()
	s := k.hub.NewSink()
	for _, from := range []int64{1_000_000, math.MaxInt64} { // These wait, as with etcd.
		k.expect(s, Created, k.watch(s, Spec{Span: prefix("k"), From: from}))
	}
	w := k.watch(s, Spec{Span: prefix("k"), From: 3_000_000_000_000})
	k.expect(s, Created, w)
	if m := k.expect(s, Cancelled, w); m.Compacted != 2 {
		t.Errorf("canceled by the compaction at %d, want 2", m.Compacted)
	}
}

func TestRecoveriesThatWereSecondsApartHaveDifferentHistories(t *testing.T) {
	const recovered = 3_000_000_000_000
	if !mvcc.IsFromSuccessor(recovered+1_000_000, recovered) || mvcc.IsFromSuccessor(recovered+100_000, recovered) {
		t.Error("a jump of ten seconds must count, and the lag of a follower must not")
	}
}

func TestWatchFromPastRevision(t *testing.T) {
	for _, flushed := range []bool{false, true} {
		t.Run(fmt.Sprintf("flushed=%v", flushed), func(t *testing.T) {
			k := newKeyspace(t, Options{MessageRevisions: 7})
			k.run()
			for i := range 600 { // more than the keyspace keeps in memory
				k.put("k", fmt.Sprint(i))
			}
			if flushed {
				k.flush()
			}
			s := k.hub.NewSink()
			w := k.watch(s, Spec{Span: mvcc.Span{Key: []byte("k")}, From: 3})
			for i := range 100 {
				k.put("k", fmt.Sprint(i))
			}
			k.expect(s, Created, w)
			for want := int64(3); want <= 701; {
				for _, e := range k.decode(k.expect(s, Events, w)) {
					if e.Kv.ModRevision != want {
						t.Fatalf("got revision %d, want %d", e.Kv.ModRevision, want)
					}
					want++
				}
			}
		})
	}
}

func TestWatchFromFutureRevision(t *testing.T) {
	k := newKeyspace(t, Options{})
	k.run()
	s := k.hub.NewSink()
	w := k.watch(s, Spec{Span: prefix("a"), From: 4})
	for range 4 {
		k.put("a", "x") // revisions 2 to 5
	}
	k.settle()
	k.expect(s, Created, w)
	k.expectRevisions(s, w, 4, 5)
}

func TestWatchFilters(t *testing.T) {
	k := newKeyspace(t, Options{})
	k.run()
	s := k.hub.NewSink()
	puts := k.watch(s, Spec{Span: prefix("a"), NoDeletes: true})
	deletes := k.watch(s, Spec{Span: prefix("a"), NoPuts: true})
	k.watch(s, Spec{Span: prefix("a"), NoPuts: true, NoDeletes: true})
	late := Spec{Span: prefix("a"), From: 2, NoPuts: true}
	k.put("a", "x")
	k.remove("a")
	k.settle()
	k.watch(s, late)
	got := map[*Watcher]int{}
	k.until(func() bool {
		for m := s.Take(); m != nil; m = s.Take() {
			for _, e := range k.decode(m) {
				got[m.Watcher] += 1 + int(e.Type)
			}
		}
		return len(got) == 3
	})
	if got[puts] != 1 || got[deletes] != 2 {
		t.Errorf("got %v", got)
	}
}

func TestCompactionCancelsWatcher(t *testing.T) {
	k := newKeyspace(t, Options{})
	k.run()
	for range 10 {
		k.put("a", "x")
	}
	k.compact(8)
	k.settle() // Otherwise earlier events would be delivered one by one to the last watcher.
	s := k.hub.NewSink()
	behind := k.watch(s, Spec{Span: prefix("a"), From: 5})
	k.expect(s, Created, behind)
	if m := k.expect(s, Cancelled, behind); m.Compacted != 8 || m.Revision != 0 {
		t.Errorf("cancelled by compaction %d at revision %d, want 8 and none", m.Compacted, m.Revision)
	}
	s.RequestProgress(false) // There is no response, because the watcher is still registered.
	if !behind.Cancel() {
		t.Error("a watcher ended by a compaction cannot be cancelled")
	}
	k.expect(s, Cancelled, behind)
	if behind.Cancel() {
		t.Error("cancelled twice")
	}
	at := k.watch(s, Spec{Span: prefix("a"), From: 8})
	k.expect(s, Created, at)
	if events := k.decode(k.expect(s, Events, at)); len(events) != 4 {
		t.Errorf("from the compaction on there are %d events, want 4", len(events))
	}
}

func TestCancelledIsLastMessage(t *testing.T) {
	k := newKeyspace(t, Options{})
	k.run()
	s := k.hub.NewSink()
	w := k.watch(s, Spec{Span: prefix("a")})
	k.put("a", "x")
	k.settle()
	w.Cancel()
	k.put("a", "y")
	k.settle()
	k.expect(s, Created, w)
	if events := k.decode(k.expect(s, Events, w)); len(events) != 1 {
		t.Errorf("got %v", events)
	}
	k.expect(s, Cancelled, w)
	if m := s.Take(); m != nil {
		t.Errorf("a message of kind %d after the cancellation", m.Kind)
	}
}

func TestRequestProgressOrderedWithEvents(t *testing.T) {
	k := newKeyspace(t, Options{})
	s := k.hub.NewSink()
	s.RequestProgress(false) // Without watchers, there is no response.
	a := k.watch(s, Spec{Span: prefix("a")})
	b := k.watch(s, Spec{Span: prefix("b")})
	k.put("a", "x")
	s.RequestProgress(false) // waits until revision 2 is distributed
	k.run()
	k.settle()
	k.put("a", "y")
	k.settle()
	k.expect(s, Created, a)
	k.expect(s, Created, b)
	k.expect(s, Events, a)
	if m := k.expect(s, Progress, nil); m.Revision != 2 {
		t.Errorf("progress at revision %d, want 2", m.Revision)
	}
	if events := k.decode(k.expect(s, Events, a)); events[0].Kv.ModRevision != 3 {
		t.Errorf("got %v behind the progress of revision 2", events)
	}

	future := k.watch(s, Spec{Span: prefix("c"), From: 100})
	s.RequestProgress(false)
	k.expect(s, Created, future)
	if m := s.Take(); m != nil {
		t.Errorf("a message of kind %d though a watcher starts in the future", m.Kind)
	}
}

func TestWatcherProgress(t *testing.T) {
	k := newKeyspace(t, Options{})
	k.run()
	s := k.hub.NewSink()
	w := k.watch(s, Spec{Span: prefix("a"), From: 3})
	if _, ok := w.Progress(); ok {
		t.Error("progress while a message waits")
	}
	k.expect(s, Created, w)
	if _, ok := w.Progress(); ok {
		t.Error("progress before the start")
	}
	k.put("b", "x")
	k.put("b", "x")
	k.settle()
	if rev, ok := w.Progress(); !ok || rev != 3 {
		t.Errorf("progress %d, %v, want 3", rev, ok)
	}
	k.put("a", "x")
	k.settle()
	if _, ok := w.Progress(); ok {
		t.Error("progress while an event waits")
	}
}

// The hub is not running, so the test decides when it distributes and when a worker reads history.
func TestProgressIsNotBehindEventsFromHistory(t *testing.T) {
	k := newKeyspace(t, Options{})
	for range 3 {
		k.put("a", "x")
	}
	published, _ := k.hub.inbox.takeAll()
	k.hub.distributeAll(published[:2])
	s := k.hub.NewSink()
	w := k.watch(s, Spec{Span: prefix("a"), From: 2})
	k.expect(s, Created, w)
	s.RequestProgress(false) // waits for revision 4
	newest := k.put("a", "x")
	k.hub.takeTurn()
	if events := k.decode(k.expect(s, Events, w)); events[len(events)-1].Kv.ModRevision != newest {
		t.Fatalf("the history is %v", events)
	}
	if rev, ok := w.Progress(); !ok || rev != newest {
		t.Errorf("periodic progress is %d, %v, after an event of revision %d", rev, ok, newest)
	}
	k.hub.distributeAll(published[2:])
	published, _ = k.hub.inbox.takeAll()
	k.hub.distributeAll(published)
	if m := k.expect(s, Progress, nil); m.Revision != newest {
		t.Errorf("requested progress is %d after an event of revision %d", m.Revision, newest)
	}
}

// A client that resumed from such progress would receive events from before its watch.
func TestProgressIsNotBehindTheCreationOfAWatcher(t *testing.T) {
	k := newKeyspace(t, Options{})
	s := k.hub.NewSink()
	k.put("a", "x")
	s.RequestProgress(false) // waits for revision 2
	created := k.put("a", "x")
	w := k.watch(s, Spec{Span: prefix("a")})
	k.expect(s, Created, w)
	if rev, ok := w.Progress(); !ok || rev != created {
		t.Errorf("periodic progress is %d, %v, for a watcher created at revision %d", rev, ok, created)
	}
	k.run()
	if m := k.expect(s, Progress, nil); m.Revision != created {
		t.Errorf("requested progress is %d for a watcher created at revision %d", m.Revision, created)
	}
}

func TestSlowReaderGetsAllEvents(t *testing.T) {
	k := newKeyspace(t, Options{SinkBytes: 500, MessageBytes: 300})
	k.run()
	s := k.hub.NewSink()
	slow := []*Watcher{k.watch(s, Spec{Span: prefix("a")}), k.watch(s, Spec{Span: prefix("a"), PrevKV: true})}
	other := k.hub.NewSink()
	fast := k.watch(other, Spec{Span: prefix("a")})
	const n = 2000
	for i := range n {
		k.put(fmt.Sprint("a", i%7), "value")
	}
	k.settle()
	if k.hub.unsyncedCount.Load() != 3 {
		t.Errorf("%d watchers are unsynced, want all 3: their sinks are full", k.hub.unsyncedCount.Load())
	}
	for _, reader := range []struct {
		sink *Sink
		of   []*Watcher
	}{{s, slow}, {other, []*Watcher{fast}}} {
		seen := map[*Watcher]int64{}
		for i := 0; slices.ContainsFunc(reader.of, func(w *Watcher) bool { return seen[w] != n+1 }); i++ {
			m := k.next(reader.sink)
			if m.Kind == Created {
				seen[m.Watcher] = 1
				continue
			}
			for _, e := range k.decode(m) {
				if seen[m.Watcher]++; e.Kv.ModRevision != seen[m.Watcher] {
					t.Fatalf("revision %d where %d is due", e.Kv.ModRevision, seen[m.Watcher])
				}
			}
		}
	}
	k.until(func() bool { return k.hub.unsyncedCount.Load() == 0 })
}

// Some clients reject messages above 4 MiB, and some resume from the revision in a message's
// header. In this test, the previous value is the largest part of each event.
func TestMessagesAreBoundedAndCarryTheirLastRevision(t *testing.T) {
	const n, most = 10, 10_000
	k := newKeyspace(t, Options{MessageBytes: most})
	for i := range n {
		k.put(fmt.Sprint("a", i), strings.Repeat("v", most/3))
	}
	spec := Spec{Span: prefix("a"), PrevKV: true}
	present, past := k.hub.NewSink(), k.hub.NewSink()
	k.expect(present, Created, k.watch(present, spec))
	var together []*mvcc.Event
	for i := range n {
		w := k.keys.Begin()
		w.Delete(mvcc.Span{Key: fmt.Append(nil, "a", i)}, func(mvcc.Key, int64) {})
		_, events := w.End()
		together = append(together, events...)
	}
	view := k.keys.View()
	k.shown.Store(view)
	k.hub.Publish(view, view.Revision(), together)
	k.run()
	k.settle()
	spec.From = together[0].Revision().Main
	k.expect(past, Created, k.watch(past, spec))
	for _, s := range []*Sink{present, past} {
		for last := int64(0); last < view.Revision(); {
			m := k.expect(s, Events, s.watchers[0])
			events := k.decode(m)
			if last = events[len(events)-1].Kv.ModRevision; len(m.Encoded) > most || m.Revision != last {
				t.Errorf("%d bytes up to revision %d are said to lead to %d", len(m.Encoded), last, m.Revision)
			}
		}
	}
}

func TestFullInboxReadsHistory(t *testing.T) {
	k := newKeyspace(t, Options{QueueEvents: 10})
	s := k.hub.NewSink()
	w := k.watch(s, Spec{Span: prefix("a")})
	for range 100 { // The hub is not running yet.
		k.put("a", "x")
	}
	k.run()
	k.expect(s, Created, w)
	for want := int64(2); want <= 101; {
		for _, e := range k.decode(k.expect(s, Events, w)) {
			if e.Kv.ModRevision != want {
				t.Fatalf("got revision %d, want %d", e.Kv.ModRevision, want)
			}
			want++
		}
	}
	k.hub.Reset()
	k.until(func() bool { return k.hub.unsyncedCount.Load() == 0 })
	k.put("a", "y")
	if events := k.decode(k.expect(s, Events, w)); events[0].Kv.ModRevision != 102 {
		t.Errorf("got %v after the reset, want revision 102", events)
	}
}

// If the revision had to be read from history, each watcher would search it for its own keys.
func TestLargeRevisionIsDistributedOnce(t *testing.T) {
	k := newKeyspace(t, Options{QueueEvents: 10})
	var sinks [2]*Sink
	for i := range sinks {
		sinks[i] = k.hub.NewSink()
		k.expect(sinks[i], Created, k.watch(sinks[i], Spec{Span: prefix("a")}))
	}
	k.put("b", "before")
	k.write(func(w *mvcc.WriteTxn) {
		for i := range 100 {
			w.Put(fmt.Append(nil, "a", i), nil, 0)
		}
	})
	k.put("b", "after")
	k.run()
	first, second := k.next(sinks[0]), k.next(sinks[1])
	if first.Count != 100 || &first.Encoded[0] != &second.Encoded[0] {
		t.Errorf("%d events, and the watchers do not share them", first.Count)
	}
}

func TestEventEncodedOnceForAllWatchers(t *testing.T) {
	k := newKeyspace(t, Options{})
	k.run()
	var sinks []*Sink
	for i := range 10 {
		s := k.hub.NewSink()
		span := prefix("a")
		if i%2 == 1 {
			span = prefix("ab")
		}
		w := k.watch(s, Spec{Span: span})
		k.expect(s, Created, w)
		sinks = append(sinks, s)
	}
	k.put("abc", "x")
	first := k.next(sinks[0])
	for _, s := range sinks[1:] {
		if m := k.next(s); &m.Encoded[0] != &first.Encoded[0] {
			t.Fatal("two watchers do not share the encoded event")
		}
	}
}

func TestThrottleWhenRepliesAreNotRead(t *testing.T) {
	k := newKeyspace(t, Options{})
	s := k.hub.NewSink()
	ctx, cancel := context.WithCancel(context.Background())
	for range maxReplies {
		testkit.Must(t, s.Throttle(ctx))
		s.Reject("no")
	}
	admitted := make(chan error)
	go func() { admitted <- s.Throttle(ctx) }()
	select {
	case <-admitted:
		t.Fatal("admitted although no reply was taken")
	case <-time.After(10 * time.Millisecond):
	}
	s.Take()
	testkit.Must(t, <-admitted)
	s.Reject("no")
	cancel()
	if err := s.Throttle(ctx); err == nil {
		t.Error("admitted after the end")
	}
}

func TestCloseRemovesWatchers(t *testing.T) {
	k := newKeyspace(t, Options{})
	k.run()
	s := k.hub.NewSink()
	k.watch(s, Spec{Span: prefix("a")})
	k.watch(s, Spec{Span: prefix("a"), From: 1})
	s.Close()
	if _, err := k.hub.Watch(Spec{Span: prefix("a")}, s, nil); !errors.Is(err, ErrClosed) {
		t.Errorf("got %v, want %v", err, ErrClosed)
	}
	k.put("a", "x")
	k.settle()
	if len(k.hub.groups.all()) != 0 || k.hub.unsyncedCount.Load() != 0 {
		t.Error("the hub remembers watchers of a closed sink")
	}
}

// manyWatchers returns as many sinks as the hub waits for, each with a watcher of "a" that has
// just been sent its first event.
func (k *keyspace) manyWatchers() []*Sink {
	k.t.Helper()
	sinks := make([]*Sink, minAwaitedSinks)
	for i := range sinks {
		sinks[i] = k.hub.NewSink()
		k.expect(sinks[i], Created, k.watch(sinks[i], Spec{Span: prefix("a")}))
	}
	k.put("a", "first") // delivered at once
	for _, s := range sinks {
		k.expect(s, Events, s.watchers[0])
	}
	return sinks
}

// sent calls Take on an empty sink, which tells the sink that its last message has been sent.
func (k *keyspace) sent(s *Sink) {
	k.t.Helper()
	if m := s.Take(); m != nil {
		k.t.Fatalf("a message of kind %d while those before it are being sent", m.Kind)
	}
}

func TestEventsAreBatchedWhileEarlierOnesAreSent(t *testing.T) {
	k := newKeyspace(t, Options{MaxBatchDelay: time.Hour})
	k.run()
	sinks := k.manyWatchers()
	k.put("a", "second")
	k.put("a", "third")
	for _, s := range sinks {
		k.sent(s)
	}
	k.settle()
	for _, s := range sinks {
		k.expectRevisions(s, s.watchers[0], 3, 4)
	}
	for _, s := range sinks[1:] {
		k.sent(s)
	}
	k.put("a", "fourth")
	sinks[0].Close() // nothing more is sent to it
	k.expect(sinks[1], Events, sinks[1].watchers[0])
}

func TestStalledClientDelaysOthersOnlyOnce(t *testing.T) {
	k := newKeyspace(t, Options{MaxBatchDelay: time.Millisecond})
	k.run()
	sinks := k.manyWatchers()
	slow, others := sinks[0], append(sinks[1:], k.hub.NewSink())
	last := others[len(others)-1]
	k.expect(last, Created, k.watch(last, Spec{Span: prefix("a")}))
	for range 2 {
		for _, s := range others {
			k.sent(s)
		}
		k.put("a", "next")
		for _, s := range others {
			k.expect(s, Events, s.watchers[0])
		}
		k.settle()
		if n := k.hub.sending.count(); n != uint32(len(others)) {
			t.Errorf("the hub waits for %d sinks, want %d", n, len(others))
		}
	}
	k.expect(slow, Events, slow.watchers[0]) // The slow client loses no events.
}

// TestTotalBytesLimitsUnreadStreams checks the memory use of many unread streams, and that each
// stream gets all events once it is read.
func TestTotalBytesLimitsUnreadStreams(t *testing.T) {
	const total = 1 << 20
	k := newKeyspace(t, Options{TotalBytes: total, MessageBytes: 32 << 10})
	k.run()
	var sinks []*Sink
	var watchers []*Watcher
	const streams, n = 20, 100
	for range streams {
		s := k.hub.NewSink()
		sinks = append(sinks, s)
		watchers = append(watchers, k.watch(s, Spec{Span: prefix("a")}))
	}
	value := strings.Repeat("v", 10<<10)
	for range n {
		k.put("a", value)
	}
	k.settle()
	if held, most := k.hub.budget.queued.Load(), int64(total+streams*(guaranteedBytes+64<<10)); held > most {
		t.Errorf("%d bytes wait, at most %d may", held, most)
	}
	for i, s := range sinks {
		for next := int64(2); next != n+2; {
			m := k.next(s)
			if m.Kind != Events {
				continue
			}
			if m.Watcher != watchers[i] {
				t.Fatal("a message for another watcher")
			}
			for _, e := range k.decode(m) {
				if e.Kv.ModRevision != next {
					t.Fatalf("stream %d: revision %d where %d is due", i, e.Kv.ModRevision, next)
				}
				next++
			}
		}
	}
	k.settle()
	for _, s := range sinks {
		s.Take() // the last message is sent
	}
	if held := k.hub.budget.queued.Load(); held != 0 {
		t.Errorf("%d bytes are counted for empty sinks", held)
	}
}

// TestUnsyncedWatchersKeepSinkLimit checks that history is not read for many watchers of one
// stream before the client has taken the first events.
func TestUnsyncedWatchersKeepSinkLimit(t *testing.T) {
	const limit, piece, watchers = 64 << 10, 16 << 10, 100
	k := newKeyspace(t, Options{SinkBytes: limit, MessageBytes: piece})
	for i := range watchers {
		for range 4 {
			k.put(fmt.Sprint("k", i), string(make([]byte, 10<<10)))
		}
	}
	k.run()
	k.settle()
	s := k.hub.NewSink()
	for i := range watchers {
		k.watch(s, Spec{Span: mvcc.Span{Key: fmt.Append(nil, "k", i)}, From: 2})
	}
	most, events := 0, 0
	for events < 4*watchers {
		time.Sleep(100 * time.Microsecond)
		s.mu.Lock()
		most = max(most, s.bytes)
		s.mu.Unlock()
		if m := s.Take(); m != nil {
			events += m.Count
		}
	}
	if most > limit+2*piece*k.hub.options.Workers {
		t.Errorf("%d bytes have waited", most)
	}
}
