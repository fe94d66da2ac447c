package mvcc

import (
	"testing"

	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

func TestDeletedKeyStaysDeletedDuringCompaction(t *testing.T) {
	disk := store.NewMem()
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
