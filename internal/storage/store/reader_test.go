package store

import (
	"bytes"
	"hash/crc32"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"testing"

	"golang.org/x/sys/unix"

	"kvd/internal/base/invariant"
	"kvd/internal/testkit"
)

const uncachedRows = 40_000

// wantFewWaits runs read on a file that is not cached, and fails if it waits for most of the pages.
func wantFewWaits(t *testing.T, read func(*File)) {
	t.Helper()
	f := open(t, filepath.Join(t.TempDir(), "db"))
	fill(t, f, 0, uncachedRows)
	waits, pages := waitsOfUncached(t, f, read), f.InUse()/int64(os.Getpagesize())
	if t.Logf("a wait at %d of %d pages", waits, pages); waits > pages/2 {
		t.Fail()
	}
}

// waitsOfUncached evicts the file from the page cache, and returns the number of pages that read has to request singly.
func waitsOfUncached(t *testing.T, f *File, read func(*File)) int64 {
	t.Helper()
	testkit.Must(t, f.DropCache())
	file := testkit.Value(os.Open(f.Path()))(t)
	defer file.Close()
	testkit.Must(t, file.Sync())
	testkit.Must(t, unix.Fadvise(int(file.Fd()), 0, 0, unix.FADV_DONTNEED))

	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	var before, after unix.Rusage
	testkit.Must(t, unix.Getrusage(unix.RUSAGE_THREAD, &before))
	read(f)
	testkit.Must(t, unix.Getrusage(unix.RUSAGE_THREAD, &after))
	return after.Majflt - before.Majflt
}

func TestPrefetchReadsScatteredLeaves(t *testing.T) {
	const rows, valueBytes, stepRows = 1000, 15_000, 50
	f := open(t, filepath.Join(t.TempDir(), "db"))
	random := rand.New(rand.NewPCG(1, 1))
	for commit := range uint64(2 * rows / stepRows) { // Each commit moves the leaves that it changes.
		var b Batch
		for range stepRows {
			b.Put(Key, revision(random.IntN(rows)), make([]byte, valueBytes))
		}
		testkit.Must(t, f.Commit(ConsistentIndex{Index: commit + 1, Term: 1}, &b))
	}
	waits := waitsOfUncached(t, f, func(f *File) {
		r := testkit.Value(f.newReader())(t)
		defer r.Close()
		for from := revision(0); from != nil; {
			next := r.Prefetch(Key, from, stepRows, math.MaxInt)
			r.Scan(Key, from, next, func(_, value []byte) bool { return crc32.ChecksumIEEE(value) != 0 })
			from = next
		}
	})
	if pages := f.InUse() / int64(os.Getpagesize()); waits > pages/20 {
		t.Errorf("a wait at %d of %d pages", waits, pages)
	}
}

// A sync of the WAL can wait for everything that was requested.
func TestPrefetchOfLargeValuesStopsAtItsLimit(t *testing.T) {
	const rows, valueBytes = 100, 200 << 10
	f := open(t, filepath.Join(t.TempDir(), "db"))
	var b Batch
	for i := range rows {
		b.Put(Key, revision(i), make([]byte, valueBytes))
	}
	testkit.Must(t, f.Commit(ConsistentIndex{Index: 1, Term: 1}, &b))
	r := testkit.Value(f.newReader())(t)
	defer r.Close()
	next := r.Prefetch(Key, revision(0), rows, 5*valueBytes)
	if bytes.Compare(next, revision(5)) < 0 || bytes.Compare(next, revision(10)) > 0 {
		t.Errorf("a request for five rows ends at %x", next)
	}
}

func TestLeavesAreListedOnceInKeyOrder(t *testing.T) {
	f := open(t, filepath.Join(t.TempDir(), "db"))
	fill(t, f, 0, uncachedRows) // The tree has three levels.
	r := testkit.Value(f.newReader())(t)
	defer r.Close()
	rows := 0
	var from []byte
	for more := true; more; more = from != nil {
		var leaves []leafRef
		leaves, from = r.leavesFrom(uint64(r.tx.Bucket([]byte(Key)).Root()), from)
		for _, leaf := range leaves {
			rows += rowCount(r.pageAt(leaf.offset))
		}
		if from != nil && !bytes.Equal(from, revision(rows)) {
			t.Fatalf("after %d rows, the next leaf begins at %x", rows, from)
		}
	}
	if rows != uncachedRows {
		t.Errorf("the leaves have %d rows, want %d", rows, uncachedRows)
	}
}

func TestScanOfUncachedFileReadsAhead(t *testing.T) {
	wantFewWaits(t, func(f *File) {
		r := testkit.Value(f.Read())(t)
		defer r.Close()
		if n := count(t, r); n != uncachedRows {
			t.Errorf("%d rows, want %d", n, uncachedRows)
		}
	})
}

func TestDefragmentOfUncachedFileReadsAhead(t *testing.T) {
	wantFewWaits(t, func(f *File) { testkit.Must(t, f.Defragment(t.Context())) })
}

func TestLargeValuesOfAnUncachedFileAreReadAtOnce(t *testing.T) {
	const rows, valueBytes = 20, 250 << 10
	for name, read := range map[string]func(*File){
		"defragmentation": func(f *File) { testkit.Must(t, f.Defragment(t.Context())) },
		"lookups": func(f *File) {
			r := testkit.Value(f.Read())(t)
			defer r.Close()
			for i := range rows {
				if n := bytes.Count(r.Value(Key, revision(i)), []byte{0}); n != valueBytes {
					t.Errorf("row %d has %d bytes", i, n)
				}
			}
		},
	} {
		f := open(t, filepath.Join(t.TempDir(), "db"))
		var b Batch
		for i := range rows {
			b.Put(Key, revision(i), make([]byte, valueBytes))
		}
		testkit.Must(t, f.Commit(ConsistentIndex{Index: 1, Term: 1}, &b))
		if waits, pages := waitsOfUncached(t, f, read), int64(rows*valueBytes/os.Getpagesize()); waits > pages/4 {
			t.Errorf("%s: a wait at %d of %d pages", name, waits, pages)
		}
	}
}

func TestLookupsOfAdjacentRowsReadAhead(t *testing.T) {
	const rangeRows = 256 // a range read reopens its reader at this interval
	wantFewWaits(t, func(f *File) {
		for first := 0; first < uncachedRows; first += rangeRows {
			r := testkit.Value(f.Read())(t)
			for i := first; i < min(first+rangeRows, uncachedRows); i++ {
				if r.Value(Key, revision(i)) == nil {
					t.Errorf("row %d is missing", i)
				}
			}
			testkit.Must(t, r.Close())
		}
	})
}

func TestOnlyAdjacentRowsAreReadAhead(t *testing.T) {
	const rows = 200
	f := open(t, filepath.Join(t.TempDir(), "db"))
	var b Batch
	for i := range rows {
		b.Put(Key, revision(i), make([]byte, groupBytes))
	}
	testkit.Must(t, f.Commit(ConsistentIndex{Index: 1}, &b))
	for _, c := range []struct {
		name string
		rows []int
		want bool
	}{
		{"one large row", []int{10}, false},
		{"scattered rows", []int{10, 100, 150, 50}, false},
		{"adjacent large rows", []int{10, 11}, true},
	} {
		r := testkit.Value(f.newReader())(t)
		for _, i := range c.rows {
			r.Value(Key, revision(i))
		}
		if got := r.readAheadOffset != 0; got != c.want {
			t.Errorf("%s: read ahead is %t, want %t", c.name, got, c.want)
		}
		testkit.Must(t, r.Close())
	}
}

func TestRepeatedLookupsDoNotAllocate(t *testing.T) {
	f := open(t, filepath.Join(t.TempDir(), "db"))
	fill(t, f, 0, 1000)
	r := testkit.Value(f.Read())(t)
	defer r.Close()
	first := revision(0)
	last := revision(999)
	allocations := testing.AllocsPerRun(10, func() {
		r.Value(Key, first)
		r.Value(Key, last)
	})
	if allocations > 0 {
		t.Errorf("%v allocations for two lookups, want 0", allocations)
	}
}

func TestLookupDoesNotDependOnEarlierLookups(t *testing.T) {
	f := open(t, filepath.Join(t.TempDir(), "db"))
	var b Batch
	b.Put(Key, []byte("a"), []byte("key a"))
	b.Put(Key, []byte("c"), []byte("key c"))
	b.Put(Lease, []byte("a"), []byte("lease a"))
	testkit.Must(t, f.Commit(ConsistentIndex{Index: 1}, &b))
	r := testkit.Value(f.Read())(t)
	defer r.Close()
	for _, c := range []struct {
		bucket    Bucket
		key, want string
	}{
		{Key, "c", "key c"},
		{Key, "b", ""},
		{Key, "d", ""},
		{Key, "a", "key a"},
		{Lease, "a", "lease a"},
		{"missing", "a", ""},
		{"missing", "a", ""},
		{Key, "a", "key a"},
	} {
		if got := r.Value(c.bucket, []byte(c.key)); string(got) != c.want {
			t.Errorf("row %s of bucket %s holds %q, want %q", c.key, c.bucket, got, c.want)
		}
	}
}

// Only a build with invariants notices the kernel's rejection.
func TestReadAheadAcceptsAPageThatIsSmallerThanTheSystems(t *testing.T) {
	if !invariant.On {
		testkit.SkipExpected(t, "it runs with the tag invariants")
	}
	f := open(t, filepath.Join(t.TempDir(), "db"))
	r := testkit.Value(f.newReader())(t)
	defer r.Close()
	r.willNeed(1024, 2048)
}
