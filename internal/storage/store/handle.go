package store

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync/atomic"
	"time"

	bolt "go.etcd.io/bbolt"
	"golang.org/x/sys/unix"

	"kvd/internal/base/clock"
	"kvd/internal/storage/vfs"
)

// lockRetry is the pause between two attempts to take a lock.
const lockRetry = 50 * time.Millisecond

// handle is a reference-counted open bbolt file. Its users are every reader, and the File itself
// while the handle is live. The last user closes it, so a replaced file stays open for its
// remaining readers.
type handle struct {
	db         *bolt.DB
	file       *os.File // bbolt's descriptor
	users      atomic.Int64
	replacedIn *File // set once another file has replaced this one
}

func (h *handle) release() error {
	if h.users.Add(-1) > 0 {
		return nil
	}
	if h.replacedIn == nil {
		return h.db.Close()
	}
	return h.replacedIn.closeReplaced(h)
}

// closeReplaced closes a replaced file that has no more readers. The kernel then frees its space,
// which can take seconds, so it is closed in the background unless the File has been closed. The
// file is never truncated, because another process may still be reading it.
func (f *File) closeReplaced(h *handle) error {
	f.mu.Lock()
	isOpen := f.live != nil
	if isOpen {
		f.freeing.Go(func() {
			h.db.Close() //nolint:errcheck // the file holds nothing that is still needed
		})
	}
	f.mu.Unlock()
	if isOpen {
		return nil
	}
	return h.db.Close()
}

// markReplaced records that another file has durably replaced this one. The caller must call
// release next.
func (h *handle) markReplaced(file *File) { h.replacedIn = file }

// trim truncates the file after the last page in use. A later commit extends it again.
func (h *handle) trim() error {
	tx, err := h.db.Begin(false)
	if err != nil {
		return err
	}
	size := tx.Size()
	return errors.Join(tx.Rollback(), h.file.Truncate(size), h.file.Sync())
}

// writeFreelist writes the freelist, which ordinary commits omit.
func (h *handle) writeFreelist() (err error) {
	h.db.NoFreelistSync = false
	tx, err := h.db.Begin(true)
	if err != nil {
		return err
	}
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("the file is damaged: %v", p)
			rollbackAfterPanic(tx)
		}
	}()
	return tx.Commit()
}

// swapHandle makes the given handle the live one, and returns the previous live handle.
func (f *File) swapHandle(next *handle) (old *handle) {
	f.mu.Lock()
	defer f.mu.Unlock()
	old = f.live
	f.live = next
	return old
}

// acquire returns the live handle with its reference count incremented. The caller must release it.
func (f *File) acquire() (*handle, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.live == nil {
		return nil, ErrClosed
	}
	f.live.users.Add(1)
	return f.live, nil
}

// open locks and opens the file at f.path. It validates all pages unless the caller says that they
// have been checked already.
func (f *File) open(checked bool) (*handle, error) {
	flag := os.O_RDWR | os.O_CREATE
	if checked { // the file must exist; an empty file created here would be accepted as valid
		flag = os.O_RDWR
	}
	if f.options.ReadOnly {
		flag = os.O_RDONLY
	}
	file, err := os.OpenFile(f.path, flag, 0o600)
	if err != nil {
		return nil, err
	}
	return f.adopt(file, checked)
}

// adopt is like open for a file that is already open. If it fails, it closes the file.
func (f *File) adopt(file *os.File, checked bool) (*handle, error) {
	err := f.lock(file)
	var newest newestMeta
	if err == nil && !checked {
		newest, err = checkFile(context.Background(), file, f.path)
		f.openedKeys = newest.keys
		f.freelistDamage = newest.freelistDamage
	}
	if err == nil && !f.options.ReadOnly { // bbolt reads the freelist only if it may write
		err = f.prepareForWriting(file, newest)
	}
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return f.attach(file)
}

// prepareForWriting makes the newest commit durable, and then discards a damaged freelist or adds a
// missing one.
func (f *File) prepareForWriting(file *os.File, newest newestMeta) error {
	damaged := newest.freelistDamage != nil
	if f.options.NoSync && !damaged {
		return nil
	}
	if err := syncNewestMeta(file, newest); err != nil {
		return err
	}
	if damaged {
		return f.discardFreelist(file, newest)
	}
	return newest.freelist.write(file)
}

// lock locks the file for this process.
func (f *File) lock(file *os.File) error {
	if err := lock(file, f.options.ReadOnly, f.options.Timeout); err != nil {
		return fmt.Errorf("%s: %w; another server or tool has the file open: identify it with fuser -v and stop it first", f.path, err)
	}
	return nil
}

// mmapGrowth is the factor by which a file can grow before a commit has to remap it. Remapping
// waits for every reader to close.
const mmapGrowth = 4

// MmapBytesFor returns the InitialMmapBytes with which a database can reach its quota while a snapshot is open. The file
// can be much larger than the quota, because its free pages do not count, and a snapshot keeps them from being reused.
func MmapBytesFor(quota int64) int {
	const maxQuota = 1 << 40 // A mapping takes only address space, but that is limited too.
	return max(defaultMmapBytes, mmapGrowth*int(min(max(quota, 0), maxQuota)))
}

// attach opens the locked file with bbolt. If it fails, it closes the file.
func (f *File) attach(file *os.File) (h *handle, err error) {
	defer func() {
		if p := recover(); p != nil {
			err = errors.Join(f.corruptError(p), file.Close())
		}
	}()
	o := *bolt.DefaultOptions
	o.Timeout = f.options.Timeout
	o.NoSync = f.options.NoSync
	o.NoFreelistSync = true
	o.FreelistType = bolt.FreelistMapType
	if f.options.FreelistArray {
		o.FreelistType = bolt.FreelistArrayType
	}
	info, err := file.Stat()
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	o.InitialMmapSize = max(f.options.InitialMmapBytes, mmapGrowth*int(info.Size()))
	o.ReadOnly = f.options.ReadOnly
	o.Mlock = f.options.Mlock
	o.OpenFile = func(string, int, os.FileMode) (*os.File, error) { return file, nil }
	db, err := bolt.Open(file.Name(), 0o600, &o)
	if f.options.Mlock && (errors.Is(err, unix.ENOMEM) || errors.Is(err, unix.EPERM) || errors.Is(err, unix.EAGAIN)) {
		return nil, fmt.Errorf("%s: %w (%s); raise the limit (LimitMEMLOCK= in the systemd unit, or ulimit -l) "+
			"to twice the size of the file, including its expected growth",
			f.path, ErrMemoryLimit, err.Error()) // not wrapped, so that callers cannot match the errno
	}
	if errors.Is(err, unix.ENOMEM) {
		return nil, fmt.Errorf("%s: cannot map %d GiB of address space: %w; raise LimitAS= or ulimit -v, or lower quota-backend-bytes",
			f.path, o.InitialMmapSize>>30, err)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", f.path, err)
	}
	h = &handle{db: db, file: file}
	h.users.Store(1)
	return h, nil
}

// lock takes the same flock as bbolt. The lock belongs to the open file, so bbolt acquires it
// immediately when it is given the same file.
func lock(file *os.File, shared bool, wait time.Duration) error {
	how := unix.LOCK_EX
	if shared {
		how = unix.LOCK_SH
	}
	limit := max(wait, time.Nanosecond) // A limit of 0 would retry forever.
	return clock.Backoff{Delay: lockRetry, Limit: limit}.Retry(context.Background(), func(time.Duration) (bool, error) {
		err := unix.Flock(int(file.Fd()), how|unix.LOCK_NB)
		switch {
		case err == nil:
			return false, nil
		case errors.Is(err, unix.EWOULDBLOCK):
			return true, ErrLocked
		default:
			return false, fmt.Errorf("lock: %w", err)
		}
	})
}

// tempPattern returns the name pattern of the temporary files that a defragmentation creates.
func tempPattern(path string) string { return path + ".tmp.*" }

// removeLeftovers removes the files of a defragmentation that was interrupted.
func removeLeftovers(path string) error {
	names, err := vfs.Glob(tempPattern(path))
	if err != nil {
		return err
	}
	for _, name := range names {
		if err := os.Remove(name); err != nil {
			return err
		}
	}
	return nil
}
