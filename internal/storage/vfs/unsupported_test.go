package vfs_test

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"kvd/internal/storage/vfs"
	"kvd/internal/testkit"
)

// withoutDescriptionLocks makes the kernel behave like Linux before 3.15.
func withoutDescriptionLocks() (rules []testkit.SyscallRule) {
	for _, command := range []uint32{unix.F_OFD_GETLK, unix.F_OFD_SETLK, unix.F_OFD_SETLKW} {
		rules = append(rules, testkit.SyscallRule{Call: unix.SYS_FCNTL, Only: &testkit.SyscallArgument{Place: 1, Value: command}, Error: unix.EINVAL})
	}
	return rules
}

// TestLockWithoutDescriptionLocks checks that kvd and etcd exclude each other on hosts where
// both must use flock(2).
func TestLockWithoutDescriptionLocks(t *testing.T) {
	name := filepath.Join(t.TempDir(), "log")
	testkit.FailSyscalls(t, func() {
		first := testkit.Value(vfs.OS{}.Open(name, os.O_RDWR|os.O_CREATE, 0o600))(t)
		testkit.Must(t, first.Lock())
		second := testkit.Value(vfs.OS{}.Open(name, os.O_RDWR, 0))(t)
		defer second.Close()
		if err := second.Lock(); !errors.Is(err, vfs.ErrLocked) {
			t.Errorf("a second lock: %v", err)
		}
		etcd := testkit.Value(os.OpenFile(name, os.O_RDWR, 0))(t)
		defer etcd.Close()
		take := func() error { return unix.Flock(int(etcd.Fd()), unix.LOCK_EX|unix.LOCK_NB) }
		if err := take(); !errors.Is(err, unix.EWOULDBLOCK) {
			t.Errorf("etcd's lock beside ours: %v", err)
		}
		testkit.Must(t, first.Close())
		testkit.Must(t, take())
		if err := second.Lock(); !errors.Is(err, vfs.ErrLocked) {
			t.Errorf("our lock beside etcd's: %v", err)
		}
	}, withoutDescriptionLocks()...)
}

func TestAllocateWithoutFallocate(t *testing.T) {
	for _, why := range []unix.Errno{unix.EINTR, unix.ENOSYS, unix.EPERM, unix.EOPNOTSUPP} {
		t.Run(why.Error(), func(t *testing.T) {
			name := filepath.Join(t.TempDir(), "log")
			testkit.FailSyscalls(t, func() {
				f := testkit.Value(vfs.OS{}.Open(name, os.O_RDWR|os.O_CREATE, 0o600))(t)
				defer f.Close()
				testkit.Must(t, f.Allocate(1000))
				if size, err := f.Size(); size != 1000 || err != nil {
					t.Errorf("%d bytes, %v", size, err)
				}
			}, testkit.SyscallRule{Call: unix.SYS_FALLOCATE, Error: why})
		})
	}
}
