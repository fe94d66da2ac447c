package mvcc_test

import (
	"testing"

	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

// A step is limited by bytes, too: a thousand rows of the largest size would keep the disk
// busy for a second.
func TestCompactionHasherStepIsLimitedByBytes(t *testing.T) {
	disk := memstore.New()
	reader, err := disk.Read()
	testkit.Must(t, err)
	k, err := mvcc.Load(mvcc.Options{CacheBytes: 500}, disk.Read, reader, nil)
	reader.Close()
	testkit.Must(t, err)
	const rows, each, piece = 80, 100 << 10, 1 << 20
	for range rows {
		tx := k.Begin()
		tx.Put([]byte("k"), make([]byte, each), 0)
		tx.End()
	}
	testkit.Must(t, k.Compact(k.Revision()))
	testkit.Must(t, disk.Commit(store.ConsistentIndex{Index: 1, Term: 1}, k.Batch()))
	k.SetBatch(&store.Batch{})
	k.MarkStored(k.Revision())
	pieces := 0
	for h, more := k.PendingHash(), true; more; pieces++ {
		if more, err = h.Step(1000); err != nil {
			t.Fatal(err)
		}
	}
	if least := rows * each / (piece + each + 1000); pieces < least {
		t.Errorf("the hash of %d KiB was taken in %d steps, want at least %d", rows*each>>10, pieces, least)
	}
}
