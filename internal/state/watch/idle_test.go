package watch

import (
	"sync"
	"testing"

	"kvd/internal/testkit"
)

// The watcher must get all events that are written while it joins and afterwards.
func TestWatcherCreatedWhileHubIsIdleMissesNothing(t *testing.T) {
	k := newKeyspace(t, Options{})
	k.run()
	stop := make(chan struct{})
	var writing sync.WaitGroup
	writing.Go(func() {
		for {
			select {
			case <-stop:
				return
			default:
				k.put("k", "v")
			}
		}
	})
	for round := range 60 {
		k.until(func() bool {
			k.hub.inbox.mu.Lock()
			defer k.hub.inbox.mu.Unlock()
			return k.hub.inbox.idle
		})
		s := k.hub.NewSink()
		from := []int64{0, k.shown.Load().Revision(), k.shown.Load().Revision() + 2}[round%3]
		w := k.watch(s, Spec{Span: prefix("k"), From: from})
		next := w.spec.From
		if created := k.expect(s, Created, w); next == 0 {
			next = created.Revision + 1
		}
		for until := next + 3; next < until; {
			for _, e := range k.decode(k.expect(s, Events, w)) {
				if e.Kv.ModRevision != next {
					t.Fatalf("round %d: got revision %d, want %d", round, e.Kv.ModRevision, next)
				}
				next++
			}
		}
		s.Close()
	}
	close(stop)
	writing.Wait()
}

// The progress notification covers writes that had no watcher.
func TestProgressIsSentWhileHubIsIdle(t *testing.T) {
	k := newKeyspace(t, Options{})
	k.run()
	k.put("k", "v")
	k.settle()
	nobody := k.hub.NewSink()
	for range maxReplies + 1 { // Each request is ignored, but counts toward the limit until then.
		k.put("k", "v")
		nobody.RequestProgress(false)
		testkit.Must(t, nobody.Throttle(t.Context()))
	}
	last := k.put("k", "v")
	s := k.hub.NewSink()
	w := k.watch(s, Spec{Span: prefix("k")})
	k.expect(s, Created, w)
	s.RequestProgress(false)
	if m := k.expect(s, Progress, nil); m.Revision != last {
		t.Errorf("progress to revision %d, want %d", m.Revision, last)
	}
}

// An idle hub must not forget the revision of writes that had no watcher. A Publish from before the
// hub became idle can wake it, because Publish signals last.
func TestSpuriousWakeupOfIdleHubLosesNoRevision(t *testing.T) {
	for name, woken := range map[string]func(h *Hub, write func()){
		"before a write": func(h *Hub, write func()) {
			h.inbox.takeAll()
			write()
		},
		"after a write": func(h *Hub, write func()) {
			write()
			if _, discarded := h.inbox.takeAll(); discarded > 0 {
				write()
				if _, err := h.Watch(Spec{Span: prefix("k")}, h.NewSink(), nil); err != nil {
					t.Fatal(err)
				}
				h.unsyncAll(discarded)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			k := newKeyspace(t, Options{})
			k.hub.idleIfUnused()
			last := int64(0)
			woken(k.hub, func() { last = k.put("k", "v") })
			k.hub.idleIfUnused()
			k.run()
			s := k.hub.NewSink()
			w := k.watch(s, Spec{Span: prefix("k"), From: last})
			k.expect(s, Created, w)
			if e := k.decode(k.expect(s, Events, w)); e[0].Kv.ModRevision != last {
				t.Errorf("got revision %d, want %d", e[0].Kv.ModRevision, last)
			}
		})
	}
}
