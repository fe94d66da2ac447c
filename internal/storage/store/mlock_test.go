package store

import (
	"bufio"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"kvd/internal/testkit"
)

// lockedKiB returns how much of a file's mapping is locked in memory.
func lockedKiB(t *testing.T, path string) (sum int) {
	t.Helper()
	maps := testkit.Value(os.Open("/proc/self/smaps"))(t)
	defer maps.Close()
	ours := false
	for lines := bufio.NewScanner(maps); lines.Scan(); {
		line := lines.Text()
		if f := strings.Fields(line); len(f) >= 5 && strings.Contains(f[0], "-") {
			ours = len(f) > 5 && strings.HasPrefix(f[5], path)
		}
		var n int
		if _, err := fmt.Sscanf(line, "Locked: %d kB", &n); err == nil && ours {
			sum += n
		}
	}
	return sum
}

func TestMlockLocksFileInMemory(t *testing.T) {
	for _, resident := range []bool{true, false} {
		path := filepath.Join(t.TempDir(), "db")
		f := testkit.Value(Open(path, Options{InitialMmapBytes: 1 << 20, Mlock: resident}))(t)
		fill(t, f, 0, 10_000) // grows the file, past its first mapping
		if err := f.DropCache(); err != nil {
			t.Error(err)
		}
		if n := lockedKiB(t, path); (n*1024 >= int(f.InUse())) != resident || (n > 0) != resident {
			t.Errorf("resident %t: %d KiB of %d bytes are locked", resident, n, f.InUse())
		}
		testkit.Must(t, f.Defragment(t.Context()))
		if n := lockedKiB(t, path); (n*1024 >= int(f.InUse())) != resident || (n > 0) != resident {
			t.Errorf("resident %t, defragmented: %d KiB of %d bytes are locked", resident, n, f.InUse())
		}
		if err := f.Close(); err != nil {
			t.Error(err)
		}
	}
}

// limitLocking makes RLIMIT_MEMLOCK apply to this goroutine even if it runs as root.
func limitLocking(t *testing.T) (undo func()) {
	t.Helper()
	thread := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
	var was [2]unix.CapUserData // 32 capabilities each
	runtime.LockOSThread()
	testkit.Must(t, unix.Capget(&thread, &was[0]))
	less := was
	less[0].Effective &^= 1 << unix.CAP_IPC_LOCK
	testkit.Must(t, unix.Capset(&thread, &less[0]))
	return func() {
		if err := unix.Capset(&thread, &was[0]); err != nil {
			t.Fatal(err) // The thread stays locked, and so exits with the goroutine.
		}
		runtime.UnlockOSThread()
	}
}

func TestMlockErrorNamesLimit(t *testing.T) {
	defer limitLocking(t)()
	var was unix.Rlimit
	testkit.Must(t, unix.Getrlimit(unix.RLIMIT_MEMLOCK, &was))
	testkit.Must(t, unix.Setrlimit(unix.RLIMIT_MEMLOCK, &unix.Rlimit{Cur: 0, Max: was.Max}))
	defer unix.Setrlimit(unix.RLIMIT_MEMLOCK, &was)
	f, err := Open(filepath.Join(t.TempDir(), "db"), Options{InitialMmapBytes: 1 << 20, Mlock: true})
	if err == nil {
		f.Close()
		t.Fatal("it was locked in spite of the limit")
	}
	if !errors.Is(err, ErrMemoryLimit) || !strings.Contains(err.Error(), "LimitMEMLOCK") {
		t.Errorf("%v", err)
	}
}
