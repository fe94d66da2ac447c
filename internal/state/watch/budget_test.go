package watch

import (
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestStreamsOfOneClientStayWithinTotalBytes(t *testing.T) {
	const total, size, streams = 1 << 20, 200 << 10, 100
	k := newKeyspace(t, Options{TotalBytes: total, Workers: 2})
	k.run()
	k.put("a", strings.Repeat("v", size))
	k.put("b", "small")
	open := func(owner, key string) *Sink {
		s := k.hub.NewSink()
		s.SetOwner(owner)
		k.watch(s, Spec{Span: prefix(key), From: 1})
		return s
	}
	var unread []*Sink
	for range streams {
		unread = append(unread, open("greedy", "a"))
	}
	testkit.Eventually(t, "all watchers have history or wait for memory", func() bool {
		k.hub.mu.Lock()
		defer k.hub.mu.Unlock()
		n := len(k.hub.budget.waiting)
		for _, s := range unread {
			if s.bytes > 0 { // Nothing reads the sinks, and workers push under Hub.mu.
				n++
			}
		}
		return n == streams
	})
	if held := k.hub.budget.queued.Load(); held > total+3*size {
		t.Errorf("%d bytes wait, the total is %d", held, total)
	}

	// Small events of the same client and large events of another client are still delivered. The
	// two are tested in sequence, because the large event reaches the ceiling, at which small
	// events wait too.
	for _, c := range []struct{ owner, key string }{{"greedy", "b"}, {"other", "a"}} {
		s := open(c.owner, c.key)
		k.expect(s, Created, s.watchers[0])
		k.expect(s, Events, s.watchers[0])
		s.Close()
	}
	got := 0
	testkit.Eventually(t, "each stream gets its event once it is read", func() bool {
		for _, s := range unread {
			for m := s.Take(); m != nil; m = s.Take() {
				got += m.Count
			}
		}
		return got == streams
	})
	if held, owners := k.hub.budget.queued.Load(), len(k.hub.budget.overdrawn); held != 0 || owners != 0 {
		t.Errorf("%d bytes and %d overdrafts are left", held, owners)
	}
}

func TestSmallEventsOfManyStreamsStayBelowCeiling(t *testing.T) {
	const total, size, streams = 100 << 10, 10 << 10, 100
	k := newKeyspace(t, Options{TotalBytes: total, Workers: 1})
	k.run()
	var sinks []*Sink
	for range streams {
		s := k.hub.NewSink()
		s.SetOwner("greedy")
		k.expect(s, Created, k.watch(s, Spec{Span: prefix("a")}))
		sinks = append(sinks, s)
	}
	other := k.hub.NewSink()
	w := k.watch(other, Spec{Span: prefix("b")})
	k.put("a", strings.Repeat("v", size))
	k.put("b", "small")
	k.expect(other, Created, w)
	k.expect(other, Events, w) // last in the only worker's queue
	if held := k.hub.budget.queued.Load(); held > total*3/2+3*size {
		t.Errorf("%d bytes wait, the total is %d", held, total)
	}
	got := 0
	testkit.Eventually(t, "each stream gets its event once it is read", func() bool {
		for _, s := range sinks {
			for m := s.Take(); m != nil; m = s.Take() {
				got += m.Count
			}
		}
		return got == streams
	})
}
