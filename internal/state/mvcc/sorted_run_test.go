package mvcc

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestRowsAreSortedByKey(t *testing.T) {
	seed := testkit.Seed(t)
	r := rand.New(rand.NewPCG(seed, 0))
	for range 200 {
		var rows rowSorter
		n := r.IntN(400)
		want := make([]string, 0, n)
		for range n {
			key := make([]byte, r.IntN(30))
			for j := range key {
				key[j] = byte(r.IntN(3)) // zero bytes, and many shared prefixes
			}
			rows.rows = append(rows.rows, row{key: string(key)})
			want = append(want, string(key))
		}
		slices.Sort(want)
		places := rows.sortedByKey()
		for i, p := range places {
			if key := rows.rows[p.row].key; key != want[i] {
				t.Fatalf("row %d of %d is %q, want %q", i, n, key, want[i])
			}
			if i > 0 && want[i] == want[i-1] && p.row < places[i-1].row {
				t.Fatalf("rows %d and %d have the key %q and changed places", p.row, places[i-1].row, want[i])
			}
		}
	}
}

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

// BenchmarkSort sorts the rows of a run, as at startup. It uses almost sorted keys, as concurrent
// clients write them, and keys in random order.
func BenchmarkSort(b *testing.B) {
	const n = runRows
	key := func(i int) string { return fmt.Sprintf("/registry/secrets/namespace-%d/secret-%08d", i%1000, i) }
	near, any := make([]row, n), make([]row, n)
	r := rand.New(rand.NewPCG(1, 1))
	for i := range near {
		near[i].key = fmt.Sprintf("/registry/secrets/learner/secret-%08d", i)
		any[i].key = key(i)
	}
	for at := 0; at < n; at += 64 {
		some := near[at:min(n, at+64)]
		r.Shuffle(len(some), func(i, j int) { some[i], some[j] = some[j], some[i] })
	}
	r.Shuffle(n, func(i, j int) { any[i], any[j] = any[j], any[i] })
	for name, all := range map[string][]row{"near": near, "any": any} {
		rows := rowSorter{rows: all}
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				rows.sortedByKey()
			}
		})
	}
}
