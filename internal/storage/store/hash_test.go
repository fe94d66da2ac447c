package store

import (
	"bytes"
	"hash/crc32"
	"math/rand/v2"
	"path/filepath"
	"testing"

	"kvd/internal/testkit"
)

func TestBufferedHashMatchesTheHashOfSingleRows(t *testing.T) {
	random := rand.New(rand.NewPCG(testkit.Seed(t), 0))
	f := open(t, filepath.Join(t.TempDir(), "db"))
	for commit, puts := range []int{0, 3, 40, 2000} {
		var b Batch
		for i := range puts {
			size := random.IntN(300)
			if i%500 == 499 {
				size += hashBufferBytes
			}
			b.Put(Key, revision(random.IntN(2000)), bytes.Repeat([]byte{byte(i)}, size))
		}
		testkit.Must(t, f.Commit(ConsistentIndex{Index: uint64(commit + 1), Term: 1}, &b))

		want := crc32.New(crc32.MakeTable(crc32.Castagnoli))
		r := testkit.Value(f.newReader())(t)
		for _, name := range r.bucketNames() {
			want.Write([]byte(name))
			r.Scan(Bucket(name), nil, nil, func(key, value []byte) bool {
				want.Write(key)
				want.Write(value)
				return true
			})
		}
		testkit.Must(t, r.Close())
		if got := testkit.Value(f.HashEach(nil))(t); got != want.Sum32() {
			t.Errorf("commit %d: the hash is %d, want %d", commit, got, want.Sum32())
		}
	}
}
