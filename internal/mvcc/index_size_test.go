package mvcc_test

import (
	"fmt"
	"runtime"
	"testing"

	"kvd/internal/mvcc"
	"kvd/internal/store"
	"kvd/internal/testkit"
)

func liveHeap() int64 {
	runtime.GC()
	var s runtime.MemStats
	runtime.ReadMemStats(&s)
	return int64(s.HeapAlloc)
}

func TestIndexBytesAreNearTheMemoryThatIsTaken(t *testing.T) {
	k, before := newFlushableKeyspace(t), liveHeap()
	for _, rounds := range []int{1, 1, 5} {
		for range rounds {
			for i := range 30_000 {
				k.put(fmt.Sprintf("/some/prefix/%08d", i*7919%30_000))
				k.SetBatch(&store.Batch{}) // the rows are dropped, as they would count in the heap
				k.MarkStored(k.Revision())
			}
		}
		taken, estimate := liveHeap()-before, k.View().IndexBytes()
		if estimate < taken*3/4 || estimate > taken*4/3 {
			t.Errorf("%d bytes are estimated, and %d are taken", estimate, taken)
		}
	}
}

func TestDeletingAndCompactingMakesRoomInTheIndex(t *testing.T) {
	k := newFlushableKeyspace(t)
	for i := range 1000 {
		k.put(fmt.Sprint("k", i))
	}
	full := k.View().IndexBytes()
	compact := func() int64 {
		t.Helper()
		testkit.Must(t, k.Compact(k.Revision()))
		for k.flush(); hashAndSweep(t, k.Keyspace, 100); {
			k.flush()
		}
		k.flush()
		reader := testkit.Value(k.disk.Read())(t)
		defer reader.Close()
		loaded := testkit.Value(mvcc.Load(mvcc.Options{}, k.disk.Read, reader, nil))(t)
		if got, want := loaded.View().IndexBytes(), k.View().IndexBytes(); got != want {
			t.Errorf("%d bytes after a start, %d before", got, want)
		}
		return k.View().IndexBytes()
	}
	w := k.Begin()
	w.Delete(mvcc.Span{Key: []byte("k"), End: []byte("l")}, func(mvcc.Key, int64) {})
	w.End()
	if left := compact(); left > full*6/10 {
		t.Errorf("%d of %d bytes are left after a compaction at the deletion", left, full)
	}
	k.put("other")
	if left := compact(); left == 0 || left > 2*full/1000 {
		t.Errorf("%d bytes are left for one key", left)
	}
}
