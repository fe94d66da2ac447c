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

// prefetchingReader records the rows that are prefetched, and checks that each row is prefetched before it is read.
type prefetchingReader struct {
	store.Reader
	t         *testing.T
	requested map[string]int
}

func (r prefetchingReader) Prefetch(bucket store.Bucket, from []byte, rows, _ int) (next []byte) {
	r.Reader.Scan(bucket, from, nil, func(key, _ []byte) bool {
		if rows--; rows < -2 { // A store requests whole pages.
			next = key
			return false
		}
		r.requested[string(key)]++
		return true
	})
	return next
}

func (r prefetchingReader) Scan(bucket store.Bucket, from, to []byte, visit func(key, value []byte) bool) {
	r.Reader.Scan(bucket, from, to, func(key, value []byte) bool {
		if n := r.requested[string(key)]; n != 1 {
			r.t.Errorf("row %x was prefetched %d times before it was read", key, n)
		}
		return visit(key, value)
	})
}

func TestCompactionHasherPrefetchesEachRowOnce(t *testing.T) {
	const rows, limit = 200, 10
	disk := memstore.New()
	requested := map[string]int{}
	open := func() (store.Reader, error) {
		r, err := disk.Read()
		return prefetchingReader{r, t, requested}, err
	}
	reader := testkit.Value(disk.Read())(t)
	defer reader.Close()
	k := testkit.Value(mvcc.Load(mvcc.Options{}, open, reader, nil))(t)
	for range rows {
		tx := k.Begin()
		tx.Put([]byte("k"), nil, 0)
		tx.End()
	}
	testkit.Must(t, k.Compact(k.Revision()))
	testkit.Must(t, disk.Commit(store.ConsistentIndex{Index: 1, Term: 1}, k.Batch()))
	k.MarkStored(k.Revision())
	h := k.PendingHash()
	for read := limit; testkit.Value(h.Step(limit))(t); read += limit {
		if ahead := len(requested) - read; ahead > 3*limit {
			t.Fatalf("after %d rows, the prefetch is %d rows ahead", read, ahead)
		}
	}
	for key, n := range requested {
		if n != 1 {
			t.Errorf("row %x was prefetched %d times", key, n)
		}
	}
}
