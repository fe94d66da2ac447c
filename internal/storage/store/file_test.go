package store

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	bolt "go.etcd.io/bbolt"
	"golang.org/x/sys/unix"

	"kvd/internal/testkit"
)

// fill commits n rows of 100 bytes to bucket key, as revisions from first on.
func fill(t testing.TB, f *File, first, n int) {
	t.Helper()
	var b Batch
	for i := first; i < first+n; i++ {
		b.Put(Key, revision(i), fmt.Appendf(nil, "%0100d", i))
	}
	testkit.Must(t, f.Commit(ConsistentIndex{Index: uint64(first + n), Term: 2}, &b))
}

func revision(n int) []byte {
	b := binary.BigEndian.AppendUint64(nil, uint64(n))
	return binary.BigEndian.AppendUint64(append(b, '_'), 0)
}

func count(t testing.TB, r Reader) (n int) {
	t.Helper()
	r.Scan(Key, nil, nil, func(key, value []byte) bool {
		if want := fmt.Sprintf("%0100d", binary.BigEndian.Uint64(key)); string(value) != want {
			t.Fatalf("%x holds %q", key, value)
		}
		n++
		return true
	})
	return n
}

func TestRowsAndConsistentIndexSurviveReopen(t *testing.T) {
	path := filepath.Join(t.TempDir(), "db")
	f := open(t, path)
	fill(t, f, 1, 5000)
	testkit.Must(t, f.Close())
	f = open(t, path)
	r := testkit.Value(f.Read())(t)
	defer r.Close()
	if n, at := count(t, r), r.ConsistentIndex(); n != 5000 || at != (ConsistentIndex{5001, 2}) {
		t.Errorf("%d rows, consistent index %v", n, at)
	}
	if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("%v, %v", info.Mode(), err)
	}
}

func TestFreshFileHasEveryBucket(t *testing.T) {
	path := filepath.Join(t.TempDir(), "db")
	testkit.Must(t, open(t, path).Close())
	db, err := bolt.Open(path, 0, &bolt.Options{ReadOnly: true})
	testkit.Must(t, err)
	defer db.Close()
	var names []string
	err = db.View(func(tx *bolt.Tx) error {
		return tx.ForEach(func(name []byte, _ *bolt.Bucket) error {
			names = append(names, string(name))
			return nil
		})
	})
	want := "alarm auth authRoles authUsers cluster key lease members members_removed meta"
	if got := strings.Join(names, " "); err != nil || got != want {
		t.Errorf("buckets %s, %v", got, err)
	}
}

func TestSecondOpenReturnsErrLocked(t *testing.T) {
	path := filepath.Join(t.TempDir(), "db")
	open(t, path)
	_, err := Open(path, Options{Timeout: 60 * time.Millisecond})
	if !errors.Is(err, ErrLocked) || !strings.Contains(err.Error(), path) {
		t.Errorf("%v", err)
	}
}

func TestLockWithoutWaitFailsAtOnce(t *testing.T) {
	path := filepath.Join(t.TempDir(), "db")
	open(t, path)
	second := testkit.Value(os.Open(path))(t)
	defer second.Close()
	if err := lock(second, false, 0); !errors.Is(err, ErrLocked) {
		t.Errorf("got %v, want %v", err, ErrLocked)
	}
}

func TestReadOnlyFilesAreShared(t *testing.T) {
	path := filepath.Join(t.TempDir(), "db")
	if _, err := Open(path, Options{ReadOnly: true}); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("a file that is not there: %v", err)
	}
	f := open(t, path)
	fill(t, f, 1, 10)
	f.Close()
	for range 2 {
		f, err := Open(path, Options{ReadOnly: true})
		testkit.Must(t, err)
		defer f.Close()
		if err := f.Commit(ConsistentIndex{}); !errors.Is(err, ErrReadOnly) {
			t.Errorf("Commit: %v", err)
		}
		if err := f.Defragment(t.Context()); !errors.Is(err, ErrReadOnly) {
			t.Errorf("Defragment: %v", err)
		}
		r := testkit.Value(f.Read())(t)
		defer r.Close()
		if n := count(t, r); n != 10 {
			t.Errorf("%d rows", n)
		}
	}
}

func TestNothingIsCommittedAfterAFailure(t *testing.T) {
	f := open(t, filepath.Join(t.TempDir(), "db"))
	fill(t, f, 1, 1)
	var bad, good Batch
	bad.Put(Meta, []byte("a"), nil)
	bad.Put(Key, make([]byte, bolt.MaxKeySize+1), nil)
	err := f.Commit(ConsistentIndex{Index: 9}, &bad)
	if err == nil {
		t.Fatal("a key beyond bbolt's limit was committed")
	}
	good.Put(Meta, []byte("b"), nil)
	if again := f.Commit(ConsistentIndex{Index: 10}, &good); !errors.Is(again, err) {
		t.Errorf("the next commit: %v", again)
	}
	if again := f.Defragment(t.Context()); !errors.Is(again, err) {
		t.Errorf("the next defragmentation: %v", again)
	}
	r := testkit.Value(f.Read())(t)
	defer r.Close()
	if r.ConsistentIndex().Index != 2 || r.Value(Meta, []byte("a")) != nil || r.Value(Meta, []byte("b")) != nil {
		t.Error("something of a failed commit is there")
	}
}

func TestSizesMatchBbolt(t *testing.T) {
	f := open(t, filepath.Join(t.TempDir(), "db"))
	fill(t, f, 1, 20_000)
	var b Batch
	for i := range 15_000 {
		b.Delete(Key, revision(i))
	}
	testkit.Must(t, f.Commit(ConsistentIndex{Index: 1}, &b))
	db := f.live.db
	stats := db.Stats()
	free := stats.FreePageN + stats.PendingPageN // Pending pages count as free.
	if free < 100 || f.InUse() != f.Size()-int64(free*db.Info().PageSize) {
		t.Errorf("size %d, in use %d, %d free pages", f.Size(), f.InUse(), free)
	}
	c := testkit.Value(f.Copy())(t)
	defer c.Close()
	if c.Size() != f.Size() {
		t.Errorf("size %d, copy %d", f.Size(), c.Size())
	}
}

func TestOpenReadsAreCounted(t *testing.T) {
	f := open(t, filepath.Join(t.TempDir(), "db"))
	if n := f.OpenReads(); n != 0 {
		t.Errorf("%d are open at the start", n)
	}
	r := testkit.Value(f.Read())(t)
	c := testkit.Value(f.Copy())(t)
	if n := f.OpenReads(); n != 2 {
		t.Errorf("%d are open, want a reader and a copy", n)
	}
	testkit.Must(t, errors.Join(r.Close(), c.Close()))
	if n := f.OpenReads(); n != 0 {
		t.Errorf("%d are open after they were closed", n)
	}
}

func TestCommitIsTimed(t *testing.T) {
	var times []CommitTimes
	f := testkit.Value(Open(filepath.Join(t.TempDir(), "db"), Options{OnCommit: func(c CommitTimes) { times = append(times, c) }}))(t)
	defer f.Close()
	fill(t, f, 1, 1000)
	if len(times) != 1 || times[0].Total < times[0].Spill+times[0].Write || times[0].Spill <= 0 || times[0].Write <= 0 {
		t.Errorf("%v", times)
	}
}

func TestCopyIsACompleteFile(t *testing.T) {
	dir := t.TempDir()
	f := open(t, filepath.Join(dir, "db"))
	fill(t, f, 1, 3000)
	c := testkit.Value(f.Copy())(t)
	size, hash := c.Size(), mustHash(t, f)
	fill(t, f, 5000, 3000) // not in the copy
	testkit.Must(t, f.Defragment(t.Context()))
	var image bytes.Buffer
	if n, err := c.WriteTo(&image); err != nil || n != size || int64(image.Len()) != size {
		t.Fatalf("wrote %d, got %d, want %d: %v", n, image.Len(), size, err)
	}
	testkit.Must(t, errors.Join(c.Close(), c.Close()))
	path := filepath.Join(dir, "image")
	testkit.Must(t, os.WriteFile(path, image.Bytes(), 0o600))
	g := open(t, path)
	r := testkit.Value(g.Read())(t)
	defer r.Close()
	if n := count(t, r); n != 3000 || r.ConsistentIndex() != (ConsistentIndex{3001, 2}) || mustHash(t, g) != hash {
		t.Errorf("%d rows, %v", n, r.ConsistentIndex())
	}
}

func mustHash(t *testing.T, f *File) uint32 {
	t.Helper()
	hash := testkit.Value(f.HashEach(nil))(t)
	return hash
}

func TestHashIgnoresMemberSpecificRows(t *testing.T) {
	f := open(t, filepath.Join(t.TempDir(), "db"))
	fill(t, f, 1, 10)
	hash := func() (uint32, uint32) {
		short := testkit.Value(f.Hash())(t)
		return short, mustHash(t, f)
	}
	short, all := hash()
	var b Batch
	b.Put(Meta, []byte("storageVersion"), []byte("3.7.0"))
	testkit.Must(t, f.Commit(ConsistentIndex{100, 9}, &b))
	short2, all2 := hash()
	if short2 != short || all2 == all {
		t.Errorf("Hash %x then %x, HashEach %x then %x", short, short2, all, all2)
	}
	fill(t, f, 50, 1)
	if short3, _ := hash(); short3 == short {
		t.Error("a row more, and the same hash")
	}
}

func TestDropCacheFreesResidentMemory(t *testing.T) {
	testkit.Slow(t)
	f := open(t, filepath.Join(t.TempDir(), "db"))
	for i := range 4 {
		fill(t, f, 20_000*i, 20_000)
	}
	r := testkit.Value(f.Read())(t)
	defer r.Close()
	var before, after int64
	for range 10 { // Retry, because under memory pressure the kernel may drop the pages first.
		count(t, r)
		before = residentFileBytes(t)
		testkit.Must(t, f.DropCache())
		if after = residentFileBytes(t); before-after >= f.Size()/2 {
			break
		}
	}
	if before-after < f.Size()/2 {
		t.Errorf("%d bytes resident, then %d; the file has %d", before, after, f.Size())
	}
	if n := count(t, r); n != 80_000 {
		t.Errorf("%d rows afterwards", n)
	}
}

func TestReadersDropTheCacheAtTheConfiguredInterval(t *testing.T) {
	testkit.Slow(t)
	f := testkit.Value(Open(filepath.Join(t.TempDir(), "db"), Options{NoSync: true, DropCacheBytes: 256 << 10}))(t)
	defer f.Close()
	fill(t, f, 0, 80_000)
	r := testkit.Value(f.Read())(t)
	defer r.Close()
	before := residentFileBytes(t)
	rows := count(t, r)
	if added := residentFileBytes(t) - before; added > f.Size()/2 || rows != 80_000 {
		t.Errorf("%d bytes are resident after reading %d rows; the file has %d", added, rows, f.Size())
	}
}

func residentFileBytes(t *testing.T) int64 {
	t.Helper()
	status := testkit.Value(os.ReadFile("/proc/self/status"))(t)
	_, line, _ := strings.Cut(string(status), "RssFile:")
	var kib int64
	if _, err := fmt.Sscan(line, &kib); err != nil {
		t.Fatal(err)
	}
	return kib << 10
}

func TestCheckDuringCommits(t *testing.T) {
	f := open(t, filepath.Join(t.TempDir(), "db"))
	fill(t, f, 0, 20_000)
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() {
		var err error
		for n := 0; ctx.Err() == nil && err == nil; n++ {
			err = f.Check(t.Context())
		}
		done <- err
	}()
	for i := range 20 {
		var b Batch
		for n := range 500 {
			b.Delete(Key, revision(1000*i+n))
		}
		fill(t, f, 20_000+1000*i, 1000)
		testkit.Must(t, f.Commit(ConsistentIndex{Index: 1}, &b))
	}
	cancel()
	if err := <-done; err != nil {
		t.Error(err)
	}
	if err := f.Check(ctx); !errors.Is(err, context.Canceled) {
		t.Errorf("a check that was cancelled: %v", err)
	}
}

func TestCloseWritesFreelistOfLargeFile(t *testing.T) {
	testkit.Slow(t)
	path := filepath.Join(t.TempDir(), "db")
	listed := func() bool {
		t.Helper()
		data := testkit.Value(os.ReadFile(path))(t)
		w := testkit.Value(newFileChecker(t.Context(), data))(t)
		return w.freelistID != noFreelist
	}
	f := open(t, path)
	fill(t, f, 1, 100)
	if err := f.Close(); err != nil || listed() {
		t.Fatalf("a small file is closed with a list: %v (error %v)", listed(), err)
	}
	f = open(t, path)
	growWithFreePages(t, f)
	free := f.Size() - f.InUse()
	if listed() {
		t.Error("a commit writes the list")
	}
	testkit.Must(t, f.Close())
	if !listed() {
		t.Fatal("a large file is closed without a list")
	}
	f = open(t, path) // Open rejects a freelist that contains a page in use.
	defer f.Close()
	if again := f.Size() - f.InUse(); again < free/10*9 || free < freelistMinBytes/3 {
		t.Errorf("%d bytes are free, %d after opening again", free, again)
	}
	fill(t, f, 101, 100)
	if listed() {
		t.Error("a commit leaves a list behind that is not true any more")
	}
	r := testkit.Value(f.Read())(t)
	defer r.Close()
	if n := count(t, r); n != 200 {
		t.Errorf("%d rows of 200", n)
	}
}

func open(t *testing.T, path string) *File {
	t.Helper()
	f := testkit.Value(Open(path, Options{NoSync: true}))(t)
	t.Cleanup(func() { f.Close() })
	return f
}

func TestOpenWithoutFadvise(t *testing.T) {
	path := filepath.Join(t.TempDir(), "db")
	testkit.FailSyscalls(t, func() {
		if err := open(t, path).Close(); err != nil {
			t.Error(err)
		}
	}, testkit.SyscallRule{Call: unix.SYS_FADVISE64, Error: unix.ENOSYS})
}

// The test makes Open's write and sync fail. Open must then fail, because the next commit must not
// build on data that is not on disk. After a failed sync, the kernel writes the meta page only if
// it is written again.
func TestOpenSyncsNewestCommit(t *testing.T) {
	path := filepath.Join(t.TempDir(), "db")
	testkit.Must(t, open(t, path).Close())
	for _, call := range []uintptr{unix.SYS_PWRITE64, unix.SYS_FSYNC} {
		testkit.FailSyscalls(t, func() {
			if f, err := Open(path, Options{}); !errors.Is(err, unix.EIO) {
				t.Errorf("call %d fails: %v, %v", call, f, err)
			}
		}, testkit.SyscallRule{Call: call, Error: unix.EIO})
	}
	testkit.FailSyscalls(t, func() { // Simulate a full copy-on-write file system.
		if err := open(t, path).Close(); err != nil {
			t.Error(err)
		}
	}, testkit.SyscallRule{Call: unix.SYS_PWRITE64, Error: unix.ENOSPC})
}
