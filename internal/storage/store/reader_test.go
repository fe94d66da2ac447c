package store

import (
	"os"
	"path/filepath"
	"runtime"
	"testing"

	"golang.org/x/sys/unix"

	"kvd/internal/testkit"
)

const uncachedRows = 40_000

// wantFewWaits runs read on a file that is not cached, and fails if it waits for most of the pages.
func wantFewWaits(t *testing.T, read func(*File)) {
	t.Helper()
	f := open(t, filepath.Join(t.TempDir(), "db"))
	fill(t, f, 0, uncachedRows)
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
	waits, pages := after.Majflt-before.Majflt, f.InUse()/int64(os.Getpagesize())
	if t.Logf("a wait at %d of %d pages", waits, pages); waits > pages/2 {
		t.Fail()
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
