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
