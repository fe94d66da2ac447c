package store

import (
	"errors"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"kvd/internal/hardened"
	"kvd/internal/testkit"
)

func TestOpenWithoutFadvise(t *testing.T) {
	path := filepath.Join(t.TempDir(), "db")
	hardened.Do(t, func() {
		if err := open(t, path).Close(); err != nil {
			t.Error(err)
		}
	}, hardened.Rule{Call: unix.SYS_FADVISE64, Error: unix.ENOSYS})
}

// TestOpenMakesDurableWhatItFinds has that fail: the next commit may not build on what is not on disk. After a
// sync that failed, the kernel writes the head page only if it is written again.
func TestOpenMakesDurableWhatItFinds(t *testing.T) {
	path := filepath.Join(t.TempDir(), "db")
	testkit.Must(t, open(t, path).Close())
	for _, call := range []uintptr{unix.SYS_PWRITE64, unix.SYS_FSYNC} {
		hardened.Do(t, func() {
			if f, err := Open(path, Options{}); !errors.Is(err, unix.EIO) {
				t.Errorf("call %d fails: %v, %v", call, f, err)
			}
		}, hardened.Rule{Call: call, Error: unix.EIO})
	}
	hardened.Do(t, func() { // a full disk that replaces pages elsewhere
		if err := open(t, path).Close(); err != nil {
			t.Error(err)
		}
	}, hardened.Rule{Call: unix.SYS_PWRITE64, Error: unix.ENOSPC})
}
