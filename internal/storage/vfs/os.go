package vfs

import (
	"errors"
	"fmt"
	"io"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// OS is the real file system.
type OS struct{}

// Open opens a file.
func (OS) Open(name string, flag int, perm os.FileMode) (File, error) {
	f, err := os.OpenFile(name, flag, perm)
	if err != nil {
		return nil, err
	}
	return &osFile{File: f, fd: int(f.Fd())}, nil
}

// Mkdir creates a directory.
func (OS) Mkdir(dir string, perm os.FileMode) error { return os.Mkdir(dir, perm) }

// Remove removes a file or an empty directory.
func (OS) Remove(name string) error { return os.Remove(name) }

// Rename renames a file, replacing the destination if it exists.
func (OS) Rename(from, to string) error { return os.Rename(from, to) }

// List returns the names in dir, sorted.
func (OS) List(dir string) ([]string, error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	names := make([]string, len(entries))
	for i, e := range entries {
		names[i] = e.Name()
	}
	return names, nil
}

// SyncDir makes changes of the directory durable.
func (OS) SyncDir(dir string) error {
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	err = d.Sync()
	return errors.Join(err, d.Close())
}

// Unsupported reports whether err means that a system call is not available: the kernel or the
// file system does not have it, or a seccomp filter forbids it.
func Unsupported(err error) bool {
	return errors.Is(err, unix.ENOSYS) || errors.Is(err, unix.EOPNOTSUPP) || errors.Is(err, unix.EPERM)
}

// maxAllocateTries limits how often Allocate retries after a signal interrupts it. Without a limit,
// it would never finish if signals arrived faster than the allocation completes.
const maxAllocateTries = 10

type osFile struct {
	*os.File
	fd int // valid until Close
}

func (f *osFile) Size() (int64, error) {
	info, err := f.Stat()
	if err != nil {
		return 0, err
	}
	return info.Size(), nil
}

func (f *osFile) NextData(offset int64) (from, to int64, err error) {
	size, err := f.Size()
	if err != nil || offset >= size {
		return size, size, err
	}
	from, err = unix.Seek(f.fd, offset, unix.SEEK_DATA)
	if errors.Is(err, unix.ENXIO) { // only a hole follows
		return size, size, nil
	}
	if err == nil {
		to, err = unix.Seek(f.fd, from, unix.SEEK_HOLE)
	}
	if err != nil { // the file system cannot tell, so treat the rest as data
		return offset, size, nil
	}
	return from, to, nil
}

func (f *osFile) Allocate(size int64) error {
	if size <= 0 {
		return nil
	}
	oldSize, err := f.Size()
	if err != nil {
		return err
	}
	for range maxAllocateTries {
		if err = unix.Fallocate(f.fd, 0, 0, size); !errors.Is(err, unix.EINTR) {
			break
		}
	}
	if Unsupported(err) || errors.Is(err, unix.EINTR) {
		return f.extend(size) // as on old tmpfs and NFS: extend without reserving space
	}
	if err != nil { // ext4 keeps a partial allocation, so free it
		return errors.Join(f.pathError("allocate", err), f.Truncate(oldSize))
	}
	return nil
}

func (f *osFile) extend(size int64) error {
	have, err := f.Size()
	if err != nil || have >= size {
		return err
	}
	return f.Truncate(size)
}

func (f *osFile) Evict(offset, size int64) {
	_ = unix.Fadvise(f.fd, offset, size, unix.FADV_DONTNEED) // the next sync reports any write error
}

func (f *osFile) Datasync() error {
	return f.pathError("fdatasync", retryInterrupted(func() error { return unix.Fdatasync(f.fd) }))
}

// Lock takes an open file description lock, or falls back to flock(2) if the kernel does not
// support those. It must choose the same kind of lock as etcd, because the two kinds do not exclude
// each other.
func (f *osFile) Lock() error {
	whole := unix.Flock_t{Type: unix.F_WRLCK, Whence: io.SeekStart}
	err := retryInterrupted(func() error { return unix.FcntlFlock(uintptr(f.fd), unix.F_OFD_SETLK, &whole) })
	if err != nil && !f.hasDescriptionLocks() {
		err = retryInterrupted(func() error { return unix.Flock(f.fd, unix.LOCK_EX|unix.LOCK_NB) })
	}
	if errors.Is(err, unix.EAGAIN) || errors.Is(err, unix.EACCES) {
		return fmt.Errorf("lock %s: %w", f.Name(), ErrLocked)
	}
	return f.pathError("lock", err)
}

// hasDescriptionLocks reports whether the kernel supports open file description locks, using the
// same test as etcd. Linux has supported them since 3.15, but some Linux emulation layers do not.
func (f *osFile) hasDescriptionLocks() bool {
	any := unix.Flock_t{Type: unix.F_RDLCK, Whence: io.SeekStart}
	return retryInterrupted(func() error { return unix.FcntlFlock(uintptr(f.fd), unix.F_OFD_GETLK, &any) }) == nil
}

func (f *osFile) pathError(op string, err error) error {
	if err == nil {
		return nil
	}
	return &os.PathError{Op: op, Path: f.Name(), Err: err}
}

func retryInterrupted(call func() error) error {
	for {
		if err := call(); err != syscall.EINTR { //nolint:errorlint // system calls do not wrap errors
			return err
		}
	}
}
