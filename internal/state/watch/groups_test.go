package watch

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"kvd/internal/state/mvcc"
	"kvd/internal/testkit"
)

func TestGroupIndexFindsRangesWithKey(t *testing.T) {
	seed := testkit.Seed(t)
	r := rand.New(rand.NewPCG(seed, 1))
	key := func() []byte { return fmt.Appendf(nil, "%x", r.IntN(64)) }
	x := newGroupIndex()
	type spec struct {
		Spec
		c *group
	}
	var all []spec
	for step := range 4000 {
		if len(all) > 0 && r.IntN(3) == 0 || step < 1000 && len(all) > 5 { // At first, many keys have no group.
			i := r.IntN(len(all))
			gone := all[i].c
			x.remove(gone)
			all = slices.DeleteFunc(all, func(s spec) bool { return s.c == gone })
		} else {
			s := Spec{Span: mvcc.Span{Key: key()}, PrevKV: r.IntN(2) == 0}
			switch r.IntN(3) {
			case 0:
				s.Span.End = []byte{0}
			case 1:
				s.Span.End = append(key(), '~')
			}
			if !s.Span.Empty() {
				all = append(all, spec{s, x.group(&s)})
			}
		}
		at := key()
		want := map[*group]bool{}
		for _, s := range all {
			if s.Span.Contains(at) {
				want[s.c] = true
			}
		}
		got := map[*group]bool{}
		x.visit(string(at), func(c *group) {
			if got[c] {
				t.Fatalf("seed %d: visited twice", seed)
			}
			got[c] = true
		})
		if len(got) != len(want) || x.contains(string(at)) != (len(want) > 0) {
			t.Fatalf("seed %d: found %d groups for %s, want %d", seed, len(got), at, len(want))
		}
		for c := range want {
			if !got[c] {
				t.Fatalf("seed %d: a group that contains %s is not found", seed, at)
			}
		}
	}
}

func TestSingleKeyWatcherUsesLittleMemory(t *testing.T) {
	const watchers, mostBytes, mostObjects = 50_000, 400, 4 // the watcher, its group, and a key for each of the two
	k := newKeyspace(t, Options{})
	s := k.hub.NewSink()
	before := testkit.LiveMemory()
	for i := range watchers {
		k.watch(s, Spec{Span: mvcc.Span{Key: fmt.Appendf(nil, "/registry/pods/%015d", i)}})
		s.Take()
	}
	after := testkit.LiveMemory()
	bytes, objects := (after.HeapAlloc-before.HeapAlloc)/watchers, (after.HeapObjects-before.HeapObjects)/watchers
	if t.Logf("%d bytes in %d objects", bytes, objects); bytes > mostBytes || objects > mostObjects {
		t.Errorf("that is more than %d in %d", mostBytes, mostObjects)
	}
	s.Close()
	if left := int64(testkit.LiveMemory().HeapAlloc - before.HeapAlloc); k.hub.Watchers() > 0 || left > 20*watchers {
		t.Errorf("%d watchers and %d bytes are left", k.hub.Watchers(), left)
	}
}

func TestEventAllocatesNothingPerWatcher(t *testing.T) {
	allocations := func(watchers int) float64 {
		k := newKeyspace(t, Options{})
		sinks := make([]*Sink, watchers)
		for i := range sinks {
			sinks[i] = k.hub.NewSink()
			k.watch(sinks[i], Spec{Span: prefix("a")})
		}
		return testing.AllocsPerRun(100, func() {
			k.put("a", "value")
			all, _ := k.hub.inbox.takeAll()
			k.hub.distributeAll(all)
			for _, s := range sinks {
				for m := s.Take(); m != nil; m = s.Take() {
					s.Recycle(m)
				}
			}
		})
	}
	if one, many := allocations(1), allocations(100); many > one+10 {
		t.Errorf("%v allocations for one watcher, %v for a hundred", one, many)
	}
}

// BenchmarkPublish measures the distribution of one event to the sinks.
func BenchmarkPublish(b *testing.B) {
	for _, c := range []struct {
		name    string
		spans   func(i int) mvcc.Span
		readers int
	}{
		{"100 of one prefix", func(int) mvcc.Span { return prefix("key") }, 100},
		{"10000 of single keys", func(i int) mvcc.Span { return mvcc.Span{Key: fmt.Appendf(nil, "key%05d", i)} }, 10000},
		{"10000 of prefixes", func(i int) mvcc.Span { return prefix(fmt.Sprintf("key%05d", i)) }, 10000},
	} {
		b.Run(c.name, func(b *testing.B) {
			k := newKeyspace(b, Options{})
			sinks := make([]*Sink, c.readers)
			for i := range sinks {
				sinks[i] = k.hub.NewSink()
				k.watch(sinks[i], Spec{Span: c.spans(i)})
				sinks[i].Take()
			}
			i := 0
			for b.Loop() {
				k.put(fmt.Sprintf("key%05d", i%10000), "value")
				i++
				all, _ := k.hub.inbox.takeAll()
				k.hub.distributeAll(all[:1])
				b.StopTimer()
				for _, s := range sinks {
					for s.Take() != nil {
					}
				}
				b.StartTimer()
			}
		})
	}
}
