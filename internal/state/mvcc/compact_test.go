package mvcc

import (
	"math/rand/v2"
	"slices"
	"testing"

	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

func TestDeletedKeyStaysDeletedDuringCompaction(t *testing.T) {
	disk := memstore.New()
	reader := testkit.Value(disk.Read())(t)
	k := testkit.Value(Load(Options{}, disk.Read, reader, nil))(t)
	one := Span{Key: []byte("k")}
	for _, change := range []func(*WriteTxn){
		func(w *WriteTxn) { w.Put(one.Key, []byte("before"), 0) },
		func(w *WriteTxn) { w.Delete(one, func(Key, int64) {}) },
		func(w *WriteTxn) { w.Put([]byte("other"), nil, 0) },
		func(w *WriteTxn) { w.Put(one.Key, []byte("after"), 0) },
	} {
		w := k.Begin()
		change(w)
		w.End()
	}
	removed, deleted := 0, k.Revision()-1
	k.hashIndex.find(one.Key).compactRecords(deleted, func(*record) { // Check what a concurrent reader sees.
		removed++
		if page, err := k.View().Range(Query{Span: one, Revision: deleted}); err != nil || page.Count != 0 {
			t.Errorf("with %d records removed, the key has %d values at revision %d, %v", removed, page.Count, deleted, err)
		}
	})
	if removed != 2 {
		t.Errorf("%d records removed, want the put and the deletion", removed)
	}
}

// newDeadRows makes the given number of changes to random keys, one per revision. It returns the dead
// rows and the key of each revision.
func newDeadRows(keys, changes int) (d *deadRows, keyOf []int) {
	rng, newest := rand.New(rand.NewPCG(1, 2)), make([]rowRef, keys)
	d, keyOf = &deadRows{}, []int{-1}
	for main := int64(1); main <= int64(changes); main++ {
		key := rng.IntN(keys)
		old := newest[key]
		newest[key], keyOf = newRowRef(main, 0, old.live() && rng.IntN(3) == 0), append(keyOf, key)
		if old.live() {
			d.single.push(deadRow{old, main})
		}
		if newest[key].tombstone() {
			d.single.push(deadRow{newest[key], main + 1})
		}
	}
	return d, keyOf
}

// removeAll returns the rows in the order of their removal.
func removeAll(t *testing.T, d *deadRows, rev int64, limit int) (rows []rowRef) {
	t.Helper()
	all := d.count()
	for more := true; more; {
		before := len(rows)
		more = d.remove(rev, limit, limit, func(row rowRef) { rows = append(rows, row) })
		if len(rows)-before > limit || d.count() != all-int64(len(rows)) || d.due.count > int64(limit*dueRunLimits*maxDueRuns) {
			t.Fatalf("a step has removed %d rows; %d of %d are removed, %d left, %d sorted", len(rows)-before, len(rows), all, d.count(), d.due.count)
		}
	}
	return rows
}

func TestDeadRowsAreRemovedInRevisionOrder(t *testing.T) {
	d, _ := newDeadRows(3000, 10_000)
	all := d.count()
	rows := removeAll(t, d, 10_001, 10)
	if int64(len(rows)) != all || !slices.IsSortedFunc(rows, func(a, b rowRef) int { return int(a.main() - b.main()) }) {
		t.Errorf("%d of %d rows are removed, or not by revision", len(rows), all)
	}
}

func TestTombstoneIsRemovedAfterTheValueItDeleted(t *testing.T) {
	d, keyOf := newDeadRows(3000, 10_000) // more than can be sorted at once
	removed := map[int]int64{}            // the newest revision of each key
	for _, rev := range []int64{5000, 10_001} {
		for _, row := range removeAll(t, d, rev, 1) {
			key := keyOf[row.main()]
			if row.main() <= removed[key] || row.main() >= rev {
				t.Fatalf("the compaction at %d removes revision %d of a key after its %d", rev, row.main(), removed[key])
			}
			removed[key] = row.main()
		}
	}
	if d.count() != 0 {
		t.Errorf("%d rows are left", d.count())
	}
}

func TestTombstoneIsSortedByItsRevision(t *testing.T) {
	if compareRefs(newRowRef(7, 1, true), newRowRef(7, 2, false)) >= 0 || compareRefs(newRowRef(7, 0, false), newRowRef(7, 1, true)) >= 0 {
		t.Error("a tombstone does not lie between the changes of its transaction")
	}
}

func TestStoredRevisionIsNotBelowCompaction(t *testing.T) {
	disk := memstore.New()
	for i, step := range []struct {
		bucket     store.Bucket
		key, value []byte
		want       int64
	}{
		{store.Meta, []byte("other"), []byte("row"), 1},
		{store.Key, Revision{Main: 5}.AppendRowKey(nil), []byte("row"), 5},
		// The compaction has removed the newest row.
		{store.Meta, []byte(finishedCompact), Revision{Main: 7}.AppendRowKey(nil), 7},
		{store.Meta, []byte(scheduledCompact), Revision{Main: 9}.AppendRowKey(nil), 9},
	} {
		rows := &store.Batch{}
		rows.Put(step.bucket, step.key, step.value)
		testkit.Must(t, disk.Commit(store.ConsistentIndex{Index: uint64(i + 1)}, rows))
		r := testkit.Value(disk.Read())(t)
		if got := StoredRevision(r); got != step.want {
			t.Errorf("step %d: revision %d, want %d", i, got, step.want)
		}
		r.Close()
	}
}
