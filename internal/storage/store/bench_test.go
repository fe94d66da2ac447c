package store

import (
	"path/filepath"
	"testing"

	"kvd/internal/testkit"
)

// BenchmarkCommit commits 5000 rows of 100 bytes that append to bucket key.
func BenchmarkCommit(b *testing.B) {
	f := testkit.Value(Open(filepath.Join(b.TempDir(), "db"), Options{NoSync: true}))(b)
	defer f.Close()
	n := 0
	b.ReportAllocs()
	for b.Loop() {
		fill(b, f, n, 5000)
		n += 5000
	}
}

// BenchmarkRemove measures the store's share of a compaction, in which the removed revisions are
// adjacent.
func BenchmarkRemove(b *testing.B) {
	const pieces, piece = 100, 1000
	b.ReportAllocs()
	for b.Loop() {
		b.StopTimer()
		f := testkit.Value(Open(filepath.Join(b.TempDir(), "db"), Options{NoSync: true}))(b)
		for i := range 2 * pieces {
			fill(b, f, i*piece, piece)
		}
		removals := make([]Batch, pieces)
		for i := range removals {
			for n := range piece {
				removals[i].Delete(Key, revision(i*piece+n))
			}
		}
		b.StartTimer()
		for i := range removals {
			testkit.Must(b, f.Commit(ConsistentIndex{Index: uint64(3*pieces*piece + i), Term: 2}, &removals[i]))
		}
		b.StopTimer()
		testkit.Must(b, f.Close())
		b.StartTimer()
	}
}
