package mvcc_test

import (
	"fmt"
	"testing"

	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

func TestSplitRevisionsBalancesRows(t *testing.T) {
	for _, restored := range []bool{false, true} {
		disk, rows := memstore.New(), &store.Batch{}
		row := func(main, sub int64) {
			rows.Put(store.Key, mvcc.Revision{Main: main, Sub: sub}.AppendRowKey(nil), fmt.Appendf(nil, "\x0a\x04%04d", main%1000))
		}
		for main := range int64(300) { // large transactions first
			for sub := range int64(100) {
				row(main+2, sub)
			}
		}
		for main := range int64(9000) {
			row(main+302, 0)
		}
		if restored { // BumpRevision leaves a large gap between revisions.
			for main := range int64(3000) {
				row(main+1_000_000_000, 0)
			}
		}
		testkit.Must(t, disk.Commit(store.ConsistentIndex{Index: 1, Term: 1}, rows))
		reader := testkit.Value(disk.Read())(t)
		defer reader.Close()
		bounds, err := mvcc.SplitRevisions(reader, 2)
		if err != nil || len(bounds) != 3 {
			t.Fatalf("bounds %v, %v", bounds, err)
		}
		first, all := 0, 0
		reader.Scan(store.Key, nil, nil, func(k, _ []byte) bool {
			rev, _, _ := mvcc.ParseRowKey(k)
			if all++; rev.Main < bounds[1] {
				first++
			}
			return true
		})
		if share := float64(first) / float64(all); share < 0.3 || share > 0.8 {
			t.Errorf("restored %t: the first of two parts has %.0f %% of the rows (bounds %v)", restored, share*100, bounds)
		}
	}
}
