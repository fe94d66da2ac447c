package mvcc

import (
	"testing"

	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

func TestStoredRevisionIsNotBelowCompaction(t *testing.T) {
	disk := store.NewMem()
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
