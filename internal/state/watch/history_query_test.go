package watch

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"kvd/internal/state/mvcc"
	"kvd/internal/testkit"
)

// Several limits can stop a query within one revision, especially if that begins with many changes to other keys.
func TestHistoryQueriesReturnEachEventOnceUnderAnyLimits(t *testing.T) {
	r := rand.New(rand.NewPCG(testkit.Seed(t), 0))
	k := newKeyspace(t, Options{})
	key := func(i int) []byte { return fmt.Appendf(nil, "a%05d", i) }
	for round := range 6 {
		k.fill(200, 1)
		k.write(func(w *mvcc.WriteTxn) { w.Delete(mvcc.Span{Key: key(r.IntN(50)), End: key(100 + r.IntN(100))}, nil) })
		if round == 2 { // The first half is read from the store.
			for range 600 {
				k.put("z", "")
			}
			k.flush()
		}
	}
	for range 200 {
		first := r.IntN(200)
		spec := Spec{Span: mvcc.Span{Key: key(first), End: key(first + 1 + r.IntN(30))}, NoPuts: r.IntN(4) == 0, NoDeletes: r.IntN(4) == 0}
		var got, want []mvcc.Revision
		for _, e := range k.history {
			if e.Touches(spec.Span) && spec.wants(e) {
				want = append(want, e.Revision())
			}
		}
		for next := (mvcc.Revision{Main: 1}); next.Main <= k.keys.Revision(); {
			result := testkit.Value(k.shown.Load().Events(mvcc.EventQuery{
				Span: spec.Span, From: next, NoPuts: spec.NoPuts, NoDeletes: spec.NoDeletes,
				Match:     []func(string) bool{nil, nil, func(string) bool { return true }}[r.IntN(3)],
				Revisions: 1 + r.IntN(4), Bytes: 1 + r.IntN(1000), RevisionBytes: r.IntN(2) * r.IntN(1000),
				Skips: r.IntN(40), FinishRevision: r.IntN(2) == 0,
			}))(t)
			for _, group := range result.Groups {
				for _, e := range group.Events {
					got = append(got, e.Revision())
				}
			}
			next = result.Next
		}
		if !slices.Equal(got, want) {
			t.Fatalf("%+v: got %v, want %v", spec, got, want)
		}
	}
}
