package store

import (
	"os"
	"path/filepath"
	"runtime"
	"testing"

	"golang.org/x/sys/unix"

	"kvd/internal/testkit"
)

func TestAScanOfAFileThatIsNotCachedWaitsForFewOfItsPages(t *testing.T) {
	const rows = 40_000
	f := open(t, filepath.Join(t.TempDir(), "db"))
	fill(t, f, 0, rows)
	testkit.Must(t, f.DropCache())
	file := testkit.Value(os.Open(f.Path()))(t)
	defer file.Close()
	testkit.Must(t, file.Sync())
	testkit.Must(t, unix.Fadvise(int(file.Fd()), 0, 0, unix.FADV_DONTNEED))

	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	r := testkit.Value(f.Read())(t)
	defer r.Close()
	var before, after unix.Rusage
	testkit.Must(t, unix.Getrusage(unix.RUSAGE_THREAD, &before))
	n := count(t, r)
	testkit.Must(t, unix.Getrusage(unix.RUSAGE_THREAD, &after))
	waits, pages := after.Majflt-before.Majflt, f.InUse()/int64(os.Getpagesize())
	if t.Logf("%d rows, and a wait at %d of %d pages", n, waits, pages); n != rows || waits > pages/2 {
		t.Fail()
	}
}
