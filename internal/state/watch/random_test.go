package watch

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"kvd/internal/state/mvcc"
	"kvd/internal/testkit"
)

// TestRandomWatchersGetAllEvents creates watchers at random moments, reads their messages at
// random speeds, and compares the events with the list of all writes.
func TestRandomWatchersGetAllEvents(t *testing.T) {
	first := testkit.FirstSeed()
	for i := range uint64(20) {
		seed := first + i
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) { testRandomWatchers(t, rand.New(rand.NewPCG(seed, 0))) })
	}
}

func testRandomWatchers(t *testing.T, r *rand.Rand) {
	k := newKeyspace(t, Options{
		QueueEvents: 1 + r.IntN(200), SinkBytes: 1 + r.IntN(2000), MessageBytes: 1 + r.IntN(1000), MessageRevisions: 1 + r.IntN(20),
		LargeBytes: r.IntN(2) * r.IntN(500),
	})
	k.run()
	key := func() []byte { return fmt.Appendf(nil, "%c%d", 'a'+r.IntN(3), r.IntN(4)) }
	type reader struct {
		sink *Sink
		w    *Watcher
		from int64
		got  []string
	}
	var all []*reader
	read := func(x *reader, m *Message) bool {
		if m == nil {
			return false
		}
		for _, e := range k.decode(m) {
			x.got = append(x.got, fmt.Sprintf("%d %s", e.Kv.ModRevision, e.Kv.Key))
		}
		x.sink.Recycle(m)
		return true
	}
	takeOne := func(x *reader) bool { return read(x, x.sink.Take()) }
	for range 400 {
		switch p := r.IntN(100); {
		case p < 60:
			k.write(func(w *mvcc.WriteTxn) {
				for range 1 + r.IntN(3) {
					if r.IntN(4) == 0 {
						w.Delete(mvcc.Span{Key: key(), End: [][]byte{nil, key(), {0}}[r.IntN(3)]}, func(mvcc.Key, int64) {})
					} else {
						w.Put(key(), make([]byte, r.IntN(50)), 0)
					}
				}
			})
		case p < 65 && len(all) < 30:
			x := &reader{sink: k.hub.NewSink()}
			spec := Spec{Span: mvcc.Span{Key: key()}, NoPuts: r.IntN(5) == 0, NoDeletes: r.IntN(5) == 0, PrevKV: r.IntN(2) == 0}
			switch r.IntN(3) {
			case 0:
				spec.Span.End = []byte{0}
			case 1:
				spec.Span.End = append(key(), 'z')
			}
			if spec.Span.Empty() {
				continue
			}
			spec.From = r.Int64N(k.keys.Revision() + 5)
			x.from = spec.From
			if x.from == 0 {
				x.from = k.keys.Revision() + 1
			}
			x.w = k.watch(x.sink, spec)
			all = append(all, x)
		case p < 70:
			k.flush()
		case len(all) > 0:
			takeOne(all[r.IntN(len(all))])
		}
	}
	for _, x := range all {
		var want []string
		for _, e := range k.history {
			if e.Revision().Main >= x.from && x.w.spec.Span.Contains([]byte(e.Key())) && x.w.spec.wants(e) {
				want = append(want, fmt.Sprintf("%d %s", e.Revision().Main, e.Key()))
			}
		}
		for len(x.got) < len(want) {
			read(x, k.next(x.sink))
		}
		k.settle()
		for takeOne(x) {
		}
		if !slices.Equal(x.got, want) {
			t.Fatalf("watcher of %+v from %d got %v, want %v", x.w.spec, x.from, x.got, want)
		}
	}
}
