package watch

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/state/mvcc"
)

// largeRangeKeys is more than the index looks up.
const largeRangeKeys = 2000

// churn makes the given number of changes to ten keys below "busy", and stores them.
func (k *keyspace) churn(changes int) {
	for range changes / 10 {
		k.write(func(w *mvcc.WriteTxn) {
			for i := range 10 {
				w.Put(fmt.Append(nil, "busy", i), nil, 0)
			}
		})
	}
	k.flush()
}

// distribute does the work of a hub that is not running.
func (k *keyspace) distribute() {
	published, discarded := k.hub.inbox.takeAll()
	if discarded > 0 {
		k.hub.unsyncAll(discarded)
	}
	k.hub.distributeAll(published)
}

func TestCatchUpDoesNotReadTheHistoryOncePerWatcher(t *testing.T) {
	const watchers, changes = 50, 30_000
	const oneScan = changes + largeRangeKeys + watchers*300
	key := func(i int) []byte { return fmt.Appendf(nil, "a%05d", i) }
	for _, c := range []struct {
		name            string
		spec            func(i int) Spec
		events, maxRows int
	}{
		// The rows of a bulk deletion are found by binary search.
		{"single keys", func(i int) Spec { return Spec{Span: mvcc.Span{Key: key(i)}} }, 1, watchers * 15},
		{"small ranges", func(i int) Spec { return Spec{Span: mvcc.Span{Key: key(i), End: key(i + 10)}} }, 10, watchers * 35},
		{"one large range", func(int) Spec { return Spec{Span: mvcc.Span{Key: key(900), End: []byte("b")}} }, 100, oneScan},
		{"overlapping large ranges", func(i int) Spec { return Spec{Span: mvcc.Span{Key: key(900), End: key(9000 + i)}} }, 100, oneScan},
		{"filtered busy keys", func(int) Spec { return Spec{Span: prefix("busy"), NoPuts: true} }, 1, oneScan},
	} {
		for _, cause := range []string{"resumed", "snapshot"} {
			t.Run(c.name+"/"+cause, func(t *testing.T) {
				k := newKeyspace(t, Options{Workers: 1})
				k.fill(largeRangeKeys, 1)
				k.distribute()
				s, from := k.hub.NewSink(), k.keys.Revision()+1
				k.churn(changes / 2)
				k.write(func(w *mvcc.WriteTxn) { w.Delete(mvcc.Span{Key: key(0), End: key(1000)}, nil) })
				k.remove("busy0")
				k.churn(changes / 2)
				if cause == "resumed" {
					k.distribute()
				}
				for i := range watchers {
					spec := c.spec(i)
					spec.From = from
					k.watch(s, spec)
				}
				k.hub.Reset()
				k.distribute()
				k.run()
				k.until(func() bool { return k.hub.unsyncedCount.Load() == 0 })
				events := 0
				for m := s.Take(); m != nil; m = s.Take() {
					events += m.Count
				}
				if rows := int(k.rowsRead.Load()); events != watchers*c.events || rows > c.maxRows {
					t.Errorf("read %d rows for %d events, want at most %d for %d", rows, events, c.maxRows, watchers*c.events)
				}
			})
		}
	}
}

func TestSharedScanAppliesOnlyTheFiltersThatAllWatchersHave(t *testing.T) {
	for _, other := range []Spec{{NoPuts: true}, {NoDeletes: true}, {}} {
		k, since := withHistory(t, 1000)
		k.put("a", "x")
		k.remove("a")
		k.churn(6000)
		k.distribute()
		other.Span = prefix("a")
		other.From = since
		watchers := []*Watcher{k.watch(k.hub.NewSink(), Spec{Span: prefix("a"), From: since, NoPuts: true}), k.watch(k.hub.NewSink(), other)}
		k.expectSyncedWithin(2, watchers[1])
		for _, w := range watchers {
			k.expect(w.sink, Created, w)
			want := 2
			if w.spec.NoPuts || w.spec.NoDeletes {
				want = 1
			}
			if m := k.expect(w.sink, Events, w); m.Count != want {
				t.Errorf("the watcher of %+v got %d events, want %d", w.spec, m.Count, want)
			}
		}
	}
}

// takeAllTurns does the work of the catch-up workers until there is none. It needs synctest.
func (k *keyspace) takeAllTurns() {
	for {
		time.Sleep(2 * maxScanRest)
		k.hub.mu.Lock()
		queue := k.hub.unsynced
		k.hub.mu.Unlock()
		if class, _ := queue.nextTurn(); class == nil {
			return
		}
		k.hub.takeTurn()
	}
}

// Each client reads one message whenever the workers have nothing to do. A sink holds a small part of
// its events, and one watcher of each stream has none.
func TestSlowStreamsDoNotRepeatTheSharedScan(t *testing.T) {
	const watchers, rangeKeys, rounds = 40, 1100, 200
	key := func(i int) []byte { return fmt.Appendf(nil, "a%05d", i*rangeKeys) }
	for _, streams := range []int{1, 2} {
		t.Run(fmt.Sprint("streams=", streams), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				k := newKeyspace(t, Options{SinkBytes: 128 << 10, MessageBytes: 32 << 10})
				k.fill((watchers+1)*rangeKeys, 1)
				from := k.keys.Revision() + 1
				for i := range watchers * rounds {
					k.put(string(key(i%watchers)), strings.Repeat("v", 500))
				}
				k.flush()
				k.distribute()
				k.rowsRead.Store(0)
				sinks := make([]*Sink, streams)
				for i := range sinks {
					sinks[i] = k.hub.NewSink()
					for j := range watchers + 1 {
						k.watch(sinks[i], Spec{Span: mvcc.Span{Key: key(j), End: key(j + 1)}, From: from})
					}
				}
				last := map[*Watcher]int64{}
				for _, s := range sinks { // The second client reads after the first has finished.
					for events := 0; events < watchers*rounds; {
						k.takeAllTurns()
						m := k.next(s)
						for _, e := range k.decode(m) {
							if previous := last[m.Watcher]; previous != 0 && e.Kv.ModRevision != previous+watchers {
								t.Fatalf("revision %d follows %d", e.Kv.ModRevision, previous)
							}
							last[m.Watcher] = e.Kv.ModRevision
							events++
						}
					}
				}
				k.takeAllTurns()
				if n := k.hub.unsyncedCount.Load(); n != 0 {
					t.Errorf("%d watchers are still unsynced", n)
				}
				rows, events := int(k.rowsRead.Load()), streams*watchers*rounds
				if rows > 4*events {
					t.Errorf("read %d rows for %d events", rows, events)
				}
			})
		})
	}
}
