package datadir

import (
	"bufio"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"kvd/internal/base/bounded"
)

// ErrHeld indicates that another process is using the data directory.
var ErrHeld = errors.New("the data directory is in use")

// Lock keeps other processes out of a data directory until it is released or this process exits.
type Lock struct{ file *os.File }

// Acquire takes the lock in dir. If another process holds it, the error wraps ErrHeld and
// identifies that process.
func Acquire(dir string) (*Lock, error) {
	path := filepath.Join(dir, "lock")
	file, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|unix.O_NOFOLLOW, 0o600)
	if err != nil {
		return nil, fmt.Errorf("lock the data directory: %w", err)
	}
	if err := unix.Flock(int(file.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		file.Close()
		if !errors.Is(err, unix.EWOULDBLOCK) {
			return nil, fmt.Errorf("lock the data directory %s: %w", path, err)
		}
		return nil, fmt.Errorf("%w: %s holds %s; stop it first, or give this member its own data directory", ErrHeld, HolderOf(path), path)
	}
	return &Lock{file}, nil
}

// Held reports whether any process holds the lock in dir. It creates no files.
func Held(dir string) bool {
	file, err := os.OpenFile(filepath.Join(dir, "lock"), os.O_RDONLY|unix.O_NOFOLLOW, 0)
	if err != nil {
		return false
	}
	defer file.Close()
	return errors.Is(unix.Flock(int(file.Fd()), unix.LOCK_SH|unix.LOCK_NB), unix.EWOULDBLOCK)
}

// Release releases the lock. It does not remove the file, because two processes could then lock
// different files with the same name.
func (l *Lock) Release() error { return l.file.Close() }

// HolderOf describes the process that holds a lock on path, for example "process 12 (kvd)". It
// returns "another process" if the kernel does not reveal the holder, as happens across containers.
func HolderOf(path string) string {
	const unknown = "another process"
	info, err := os.Stat(path)
	if err != nil {
		return unknown
	}
	inode := info.Sys().(*syscall.Stat_t).Ino
	locks, err := os.Open("/proc/locks")
	if err != nil {
		return unknown
	}
	defer locks.Close()
	// Example line: 1: FLOCK ADVISORY WRITE 1234 08:01:4711 0 EOF
	for lines := bufio.NewScanner(locks); lines.Scan(); {
		f := strings.Fields(lines.Text())
		if len(f) < 6 || f[1] != "FLOCK" || !strings.HasSuffix(f[5], ":"+strconv.FormatUint(inode, 10)) {
			continue
		}
		name, err := bounded.ReadFile(filepath.Join("/proc", f[4], "comm"))
		if err != nil {
			return "process " + f[4]
		}
		return fmt.Sprintf("process %s (%s)", f[4], strings.TrimSpace(string(name)))
	}
	return unknown
}
