package watch

import (
	"strings"
	"testing"
	"unsafe"

	"kvd/internal/state/mvcc"
)

// putTogether puts each key in a revision of its own, and publishes all of them at once, as the
// applier does with a batch.
func (k *keyspace) putTogether(value string, keys ...string) (revisions []int64) {
	var together []*mvcc.Event
	for _, key := range keys {
		w := k.keys.Begin()
		w.Put([]byte(key), []byte(value), 0)
		rev, events := w.End()
		together = append(together, events...)
		revisions = append(revisions, rev)
	}
	view := k.keys.View()
	k.shown.Store(view)
	k.hub.Publish(view, view.Revision(), together)
	return revisions
}

func TestSyncedWatchersOfAStreamGetABatchInRevisionOrder(t *testing.T) {
	k := newKeyspace(t, Options{})
	s := k.hub.NewSink()
	watchers := []*Watcher{k.watch(s, Spec{Span: prefix("a")}), k.watch(s, Spec{Span: prefix("b")})}
	revisions := k.putTogether("x", "a", "b", "a", "b")
	k.distribute()
	k.expect(s, Created, watchers[0])
	k.expect(s, Created, watchers[1])
	for i, rev := range revisions {
		k.expectRevisions(s, watchers[i%2], rev)
	}
}

func TestWatcherThatIsBrieflyUnsyncedGetsOneRevisionPerMessage(t *testing.T) {
	for name, o := range map[string]Options{
		"full sink":      {SinkBytes: 1000},
		"full inbox":     {QueueEvents: 1},
		"used up budget": {TotalBytes: 1},
		"large revision": {LargeBytes: 1000},
	} {
		for lane, changes := range map[string]int{"alone": 0, "in a shared scan": 2 * aloneSkips} {
			t.Run(name+"/"+lane, func(t *testing.T) {
				k := newKeyspace(t, o)
				k.fill(largeRangeKeys, 1)
				k.distribute()
				s := k.hub.NewSink()
				w := k.watch(s, Spec{Span: prefix("a")})
				revisions := k.putTogether(strings.Repeat("v", 2000), "a")
				for range 3 {
					k.churn(changes)
					revisions = append(revisions, k.putTogether("x", "a", "a", "a")...)
				}
				k.put("b", "")
				k.distribute()
				if w.state != stateUnsynced {
					t.Fatal("the watcher is still synced")
				}
				k.run()
				k.expect(s, Created, w)
				k.expectRevisions(s, w, revisions...)
			})
		}
	}
}

func TestWatcherThatIsFarBehindGetsMergedRevisions(t *testing.T) {
	k := newKeyspace(t, Options{SinkBytes: 1})
	s := k.hub.NewSink()
	w := k.watch(s, Spec{Span: prefix("a")})
	for range maxPromptLag + 10 {
		k.put("a", "x")
	}
	k.distribute()
	k.run()
	k.expect(s, Created, w)
	k.expectRevisions(s, w, 2)
	merged := k.expect(s, Events, w)
	if merged.Count != k.hub.options.MessageRevisions {
		t.Errorf("the first message from history has %d events", merged.Count)
	}
	k.expectRevisions(s, w, merged.Revision+1)
}

// A tiny event takes much less memory than its message.
func TestMessagesCountTowardTheSinkLimit(t *testing.T) {
	const limit = 10_000
	k := newKeyspace(t, Options{SinkBytes: limit})
	w := k.watch(k.hub.NewSink(), Spec{Span: prefix("a")})
	for range limit {
		k.put("a", "")
	}
	k.distribute()
	if held := int(w.queued) * int(unsafe.Sizeof(Message{})); held > limit {
		t.Errorf("%d messages take %d bytes", w.queued, held)
	}
}
