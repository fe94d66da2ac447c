package watch

import (
	"strings"
	"testing"

	"kvd/internal/state/mvcc"
	"kvd/internal/testkit"
)

// In these tests the hub is not running, and the test takes the workers' turns.

// withHistory returns a keyspace with a large range "a", which is quiet since the given revision.
func withHistory(t *testing.T, changes int) (k *keyspace, since int64) {
	k = newKeyspace(t, Options{})
	k.fill(largeRangeKeys, 1)
	since = k.keys.Revision() + 1
	k.churn(changes)
	k.distribute()
	return k, since
}

func (k *keyspace) expectSyncedWithin(turns int, w *Watcher) {
	k.t.Helper()
	for range turns {
		k.hub.takeTurn()
		if w.state == stateSynced {
			return
		}
	}
	k.t.Fatalf("after %d turns, the watcher of %q is at revision %d of %d", turns, w.spec.Span.Key, w.next, k.hub.distributed)
}

func TestNewWatcherDoesNotWaitBehindOldOnes(t *testing.T) {
	k, since := withHistory(t, 4*scanStepSkips)
	quiet := k.watch(k.hub.NewSink(), Spec{Span: prefix("a"), From: since})
	for range 100 {
		k.watch(k.hub.NewSink(), Spec{Span: prefix("busy"), From: since})
	}
	k.hub.takeTurn()
	k.hub.takeTurn()
	k.expectSyncedWithin(3, k.watch(k.hub.NewSink(), Spec{Span: prefix("busy"), From: k.keys.Revision()}))
	k.expectSyncedWithin(6, k.watch(k.hub.NewSink(), Spec{Span: prefix("a"), From: k.keys.Revision() - 100}))
	if quiet.state == stateSynced {
		t.Error("the old watcher's scan has finished first")
	}
}

func TestWatcherBecomesSyncedAlthoughEveryReadIsOvertaken(t *testing.T) {
	for name, span := range map[string]mvcc.Span{"alone": {Key: []byte("a")}, "in a shared scan": prefix("a")} {
		t.Run(name, func(t *testing.T) {
			k, since := withHistory(t, 1000)
			s := k.hub.NewSink()
			w := k.watch(s, Spec{Span: span, From: since})
			writes := 0
			k.hub.source = func() *mvcc.View {
				view := k.shown.Load()
				k.churn(2 * aloneSkips)
				k.put("a", "x")
				writes++
				if k.hub.handover.TryLock() {
					k.hub.handover.Unlock()
					k.distribute()
				}
				return view
			}
			k.expectSyncedWithin(2, w)
			k.distribute()
			k.expect(s, Created, w)
			events := 0
			for m := s.Take(); m != nil; m = s.Take() {
				events += m.Count
			}
			if events != writes {
				t.Errorf("got %d events for %d writes", events, writes)
			}
		})
	}
}

func TestSharedScanEndsWithItsLastWatcher(t *testing.T) {
	k, since := withHistory(t, 2*scanStepSkips)
	w := k.watch(k.hub.NewSink(), Spec{Span: prefix("a"), From: since})
	k.hub.takeTurn()
	k.hub.takeTurn()
	w.Cancel()
	before := k.rowsRead.Load()
	k.hub.takeTurn()
	if k.hub.unsynced.classOf(k.keys.Revision()-since).scan != nil || k.rowsRead.Load() != before {
		t.Error("the scan continues")
	}
}

func TestCompactionDuringASharedScanCancelsOnlyTheWatchersBehindIt(t *testing.T) {
	k, since := withHistory(t, 4*scanStepSkips)
	s := k.hub.NewSink()
	middle := k.keys.Revision() / 2
	behind := k.watch(s, Spec{Span: prefix("a"), From: since})
	ahead := k.watch(s, Spec{Span: prefix("a"), From: middle})
	k.hub.takeTurn()
	k.hub.takeTurn()
	if scan := k.hub.unsynced.classOf(middle).scan; len(scan.groups[0].watchers) != 2 {
		t.Fatal("the watchers do not share a scan")
	}
	testkit.Must(t, k.keys.Compact(middle))
	k.put("a", "x")
	k.expectSyncedWithin(10, ahead)
	k.expect(s, Created, behind)
	k.expect(s, Created, ahead)
	k.expect(s, Cancelled, behind)
	k.expect(s, Events, ahead)
}

// Neither path accepts such a revision at first: it has too much to skip alone, and too much to share.
func TestLargeRevisionWithManyOtherKeysIsDelivered(t *testing.T) {
	k := newKeyspace(t, Options{LargeBytes: 1000})
	k.fill(largeRangeKeys, 1)
	k.distribute()
	s := k.hub.NewSink()
	w := k.watch(s, Spec{Span: mvcc.Span{Key: []byte("a00900"), End: []byte("b")}, From: 2})
	k.expectSyncedWithin(3, w)
	k.expect(s, Created, w)
	if events := k.decode(k.expect(s, Events, w)); len(events) != largeRangeKeys-900 {
		t.Errorf("got %d events", len(events))
	}
}

func TestLargeRevisionOfOneWatcherDoesNotEndTheScanOfOthers(t *testing.T) {
	const watchers, deleted = 20, 10_000
	k := newKeyspace(t, Options{LargeBytes: 1000})
	k.fill(deleted+largeRangeKeys, 1)
	since := k.keys.Revision() + 1
	k.churn(1000)
	large := mvcc.Span{Key: []byte("a"), End: []byte("a10000")}
	k.write(func(w *mvcc.WriteTxn) { w.Delete(large, nil) })
	k.churn(6000)
	k.distribute()
	s := k.hub.NewSink()
	k.watch(s, Spec{Span: large, From: since})
	var w *Watcher
	for range watchers {
		w = k.watch(s, Spec{Span: mvcc.Span{Key: large.End, End: []byte("b")}, From: since})
	}
	k.expectSyncedWithin(10, w)
	if rows := k.rowsRead.Load(); rows > 2*deleted {
		t.Errorf("read %d rows", rows)
	}
}

func TestSharedScanDeliversManyMessagesInOnePass(t *testing.T) {
	const events, changesBetween = 200, 50
	k := newKeyspace(t, Options{MessageBytes: 10_000})
	k.fill(largeRangeKeys, 1)
	since := k.keys.Revision() + 1
	for range events {
		k.put("a", strings.Repeat("v", 500))
		k.churn(changesBetween)
	}
	k.distribute()
	w := k.watch(k.hub.NewSink(), Spec{Span: prefix("a"), From: since, PrevKV: true})
	k.expectSyncedWithin(15, w)
	if rows := k.rowsRead.Load(); rows > events*changesBetween {
		t.Errorf("read %d rows", rows)
	}
}
