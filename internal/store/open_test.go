package store

import (
	"errors"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"kvd/internal/testkit"
)

func TestOpenWithoutFadvise(t *testing.T) {
	path := filepath.Join(t.TempDir(), "db")
	testkit.FailSyscalls(t, func() {
		if err := open(t, path).Close(); err != nil {
			t.Error(err)
		}
	}, testkit.SyscallRule{Call: unix.SYS_FADVISE64, Error: unix.ENOSYS})
}

// TestOpenMakesDurableWhatItFinds has that fail: the next commit may not build on what is not on disk. After a
// sync that failed, the kernel writes the head page only if it is written again.
func TestOpenMakesDurableWhatItFinds(t *testing.T) {
	path := filepath.Join(t.TempDir(), "db")
	testkit.Must(t, open(t, path).Close())
	for _, call := range []uintptr{unix.SYS_PWRITE64, unix.SYS_FSYNC} {
		testkit.FailSyscalls(t, func() {
			if f, err := Open(path, Options{}); !errors.Is(err, unix.EIO) {
				t.Errorf("call %d fails: %v, %v", call, f, err)
			}
		}, testkit.SyscallRule{Call: call, Error: unix.EIO})
	}
	testkit.FailSyscalls(t, func() { // a full disk that replaces pages elsewhere
		if err := open(t, path).Close(); err != nil {
			t.Error(err)
		}
	}, testkit.SyscallRule{Call: unix.SYS_PWRITE64, Error: unix.ENOSPC})
}
