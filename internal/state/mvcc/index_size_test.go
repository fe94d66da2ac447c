package mvcc_test

import (
	"fmt"
	"testing"

	"kvd/internal/state/mvcc"
	"kvd/internal/testkit"
)

func TestDeletingAndCompactingShrinksIndex(t *testing.T) {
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
