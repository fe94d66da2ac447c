package mvcc

import (
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestMergedRunsHaveAllRowsByKeyAndRevision(t *testing.T) {
	r := rand.New(rand.NewPCG(testkit.Seed(t), 0))
	for range 50 {
		var w runWriter
		var want, got []row
		runRows, longest := 1+r.IntN(3*markRows), 1+r.IntN(20)
		for i := range r.Int64N(3000) {
			key := make([]byte, r.IntN(longest+1))
			for j := range key {
				key[j] = [...]byte{0, 0, 0, 1, 255}[r.IntN(5)] // Many keys share a prefix or are equal.
			}
			want = append(want, row{
				key: string(key), create: r.Int64(), version: r.Int64N(300), lease: int64(r.Uint64()),
				ref: newRowRef(i<<20+1, r.Int32(), r.IntN(2) == 0), kvSize: r.Uint32(),
			})
			if w.add(want[i]); r.IntN(runRows) == 0 {
				w.flush()
			}
		}
		w.flush()
		firsts := append(splitKeys(w.runs, 1+r.IntN(4)), "")
		for i, to := range firsts[1:] {
			mergeRuns(w.runs, firsts[i], to, func(r *row) {
				got = append(got, *r)
				got[len(got)-1].key = strings.Clone(r.key)
			})
		}
		if slices.SortStableFunc(want, func(a, b row) int { return strings.Compare(a.key, b.key) }); !slices.Equal(got, want) {
			t.Fatalf("%d rows of %d runs are merged to %d, or not in order", len(want), len(w.runs), len(got))
		}
	}
}
