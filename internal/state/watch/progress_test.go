package watch

import (
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/state/watch/eager"
)

// severalRounds lets the notifier run repeatedly, and uses up only a small part of the window.
const severalRounds = 10 * eager.Spacing

// afterEagerRequest runs f in fake time with a sink that has one watcher of "a", and has taken the reply to
// an eager progress request at revision 2.
func afterEagerRequest(t *testing.T, o Options, f func(k *keyspace, s *Sink, w *Watcher)) {
	o.EagerProgress = true
	synctest.Test(t, func(t *testing.T) {
		k := newKeyspace(t, o)
		k.run()
		k.put("other", "")
		s := k.hub.NewSink()
		defer s.Close()
		w := k.watch(s, Spec{Span: prefix("a"), Progress: true})
		s.RequestProgress(true)
		k.expect(s, Created, w)
		if m := k.expect(s, Progress, nil); m.Eager || m.Revision != 2 {
			t.Fatalf("the reply is %+v", m)
		}
		f(k, s, w)
	})
}

func (k *keyspace) expectEager(s *Sink, rev int64) {
	k.t.Helper()
	if m := k.expect(s, Progress, nil); !m.Eager || m.Revision != rev {
		k.t.Errorf("got %+v, want an eager notification at revision %d", m, rev)
	}
}

func (k *keyspace) expectNothing(s *Sink) {
	k.t.Helper()
	time.Sleep(severalRounds)
	if m := s.Take(); m != nil {
		k.t.Errorf("got %+v, want no message", m)
	}
}

func TestEagerProgressFollowsTheEventsThatItCovers(t *testing.T) {
	afterEagerRequest(t, Options{}, func(k *keyspace, s *Sink, w *Watcher) {
		k.expectEager(s, k.put("other", ""))
		k.put("a", "")
		last := k.put("other", "")
		time.Sleep(severalRounds)
		k.expect(s, Events, w)
		k.expectEager(s, last)
		k.expectNothing(s)

		time.Sleep(eager.Window)
		k.put("other", "")
		k.expectNothing(s)
	})
}

func TestOnlyOneEagerNotificationIsQueued(t *testing.T) {
	afterEagerRequest(t, Options{}, func(k *keyspace, s *Sink, _ *Watcher) {
		var last int64
		for range 10 {
			last = k.put("other", "")
			time.Sleep(severalRounds)
		}
		k.expectEager(s, 3)
		k.expectEager(s, last)
		k.expectNothing(s)
	})
}

func TestEagerProgressNeedsEveryWatcherToQualify(t *testing.T) {
	for name, spec := range map[string]Spec{
		"without the flag":  {Span: prefix("b")},
		"a future revision": {Span: prefix("b"), Progress: true, From: 100},
		"compacted":         {Span: prefix("b"), Progress: true, From: 1},
	} {
		t.Run(name, func(t *testing.T) {
			afterEagerRequest(t, Options{}, func(k *keyspace, s *Sink, _ *Watcher) {
				k.compact(2)
				k.shown.Store(k.keys.View())
				w := k.watch(s, spec)
				k.expect(s, Created, w)
				if spec.From == 1 {
					k.expect(s, Cancelled, w)
				}
				k.put("other", "")
				k.expectNothing(s)
			})
		})
	}
}

func TestEagerProgressDoesNotCoverAnUnsyncedWatcher(t *testing.T) {
	afterEagerRequest(t, Options{SinkBytes: 100, MessageRevisions: 1}, func(k *keyspace, s *Sink, _ *Watcher) {
		var last int64
		for range 20 {
			last = k.put("a", string(make([]byte, 100)))
		}
		for next := int64(3); next <= last; time.Sleep(2 * eager.Spacing) {
			switch m := k.next(s); {
			case m.Kind == Events:
				next += int64(m.Count)
			case m.Revision >= next:
				t.Fatalf("progress at revision %d precedes the event of revision %d", m.Revision, next)
			}
		}
		k.expectEager(s, last)
	})
}

func TestPeriodicNotificationDoesNotOvertakeAnEagerOne(t *testing.T) {
	afterEagerRequest(t, Options{}, func(k *keyspace, s *Sink, w *Watcher) {
		for range 2 {
			k.put("other", "")
			time.Sleep(severalRounds + eager.Spacing/2)
		}
		if rev, ok := w.Progress(); ok {
			t.Errorf("progress at revision %d while revision 3 is queued", rev)
		}
		k.expectEager(s, 3)
		if rev, ok := w.Progress(); !ok || rev != 4 {
			t.Errorf("progress at revision %d (%t) with an empty sink, want 4", rev, ok)
		}
	})
}
