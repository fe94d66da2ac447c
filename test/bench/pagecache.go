package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"kvd/internal/base/clock"
)

// maxEvictedShare is the resident share up to which a file counts as evicted. A running server rereads a few pages.
const maxEvictedShare = 0.02

// errMayNotEvict means that the benchmark lacks the privilege to unmap another process's pages.
var errMayNotEvict = errors.New("evicting a mapped file needs root or CAP_SYS_NICE")

// openDatabase opens a member's database file, after it has synced the file system. Dirty pages could not be
// evicted, and their writeback would disturb the next measurement.
func (p *process) openDatabase() (*os.File, error) {
	file, err := os.Open(filepath.Join(p.DataDir, "member", "snap", "db"))
	if err != nil {
		return nil, err
	}
	if err := unix.Syncfs(int(file.Fd())); err != nil {
		file.Close()
		return nil, fmt.Errorf("sync %s: %w", file.Name(), err)
	}
	return file, nil
}

// cacheFile reads the database file into the page cache, and returns the share of it that is resident.
func (p *process) cacheFile() (float64, error) {
	file, err := p.openDatabase()
	if err != nil {
		return 0, err
	}
	defer file.Close()
	if _, err := io.Copy(io.Discard, file); err != nil {
		return 0, err
	}
	return residentShareOf(file)
}

// evictFile removes the database file from the page cache, and returns the share of it that is still resident.
func (p *process) evictFile() (share float64, err error) {
	const attempts = 5 // The kernel skips pages that are in use.
	file, err := p.openDatabase()
	if err != nil {
		return 0, err
	}
	defer file.Close()
	for range attempts {
		// fadvise evicts only the pages that no process has mapped.
		if err := pageOut(p.Pid(), file); err != nil {
			return 0, err
		}
		if err := errors.Join(file.Sync(), unix.Fadvise(int(file.Fd()), 0, 0, unix.FADV_DONTNEED)); err != nil {
			return 0, fmt.Errorf("evict %s: %w", file.Name(), err)
		}
		if share, err = residentShareOf(file); err != nil || share <= maxEvictedShare {
			return share, err
		}
	}
	return 0, fmt.Errorf("%.0f%% of %s stays in the page cache; -dir must be on a disk", 100*share, file.Name())
}

// awaitSteadyDisk waits until no sync in dir has stalled for the given time, or for at most a minute. A virtual
// machine may return evicted pages to its host, and all its disk requests can stall meanwhile.
func awaitSteadyDisk(ctx context.Context, dir string, steadyFor time.Duration) error {
	const (
		stall    = 30 * time.Millisecond
		interval = 5 * time.Millisecond
		limit    = time.Minute
	)
	file, err := os.CreateTemp(dir, "fsync-")
	if err != nil {
		return err
	}
	defer func() { _ = os.Remove(file.Name()) }()
	defer file.Close()
	began := time.Now()
	for lastStall := began; time.Since(lastStall) < steadyFor && time.Since(began) < limit; {
		at := time.Now()
		if _, err := file.WriteAt(noise[:4096], 0); err != nil {
			return err
		}
		if err := file.Sync(); err != nil {
			return err
		}
		if time.Since(at) > stall {
			lastStall = time.Now()
		}
		if err := clock.Sleep(ctx, interval); err != nil {
			return err
		}
	}
	return nil
}

// pageOut makes the kernel reclaim the pages of the file that a process has mapped.
func pageOut(pid int, file *os.File) error {
	const step = 1 << 30 // One call covers less than 2 GiB.
	path, err := filepath.EvalSymlinks(file.Name())
	if err != nil {
		return err
	}
	mappings, err := os.ReadFile(fmt.Sprintf("/proc/%d/maps", pid))
	if err != nil {
		return err
	}
	pidfd, err := unix.PidfdOpen(pid, 0)
	if err != nil {
		return fmt.Errorf("open process %d: %w", pid, err)
	}
	defer func() { _ = unix.Close(pidfd) }()
	for mapping := range strings.Lines(string(mappings)) {
		if !strings.HasSuffix(mapping, " "+path+"\n") {
			continue
		}
		var start, end uintptr
		if _, err := fmt.Sscanf(mapping, "%x-%x", &start, &end); err != nil {
			return fmt.Errorf("parse the mapping %q: %w", mapping, err)
		}
		for ; start < end; start += step {
			span := unix.RemoteIovec{Base: start, Len: int(min(step, end-start))}
			_, _, errno := unix.Syscall6(unix.SYS_PROCESS_MADVISE, uintptr(pidfd), uintptr(unsafe.Pointer(&span)), 1, unix.MADV_PAGEOUT, 0, 0)
			if errno == unix.EPERM {
				return errMayNotEvict
			}
			if errno != 0 {
				return fmt.Errorf("page out %s: %w", path, errno)
			}
		}
	}
	return nil
}

// residentShareOf returns the share of a file's pages that are in the page cache.
func residentShareOf(file *os.File) (float64, error) {
	info, err := file.Stat()
	if err != nil {
		return 0, err
	}
	data, err := unix.Mmap(int(file.Fd()), 0, int(info.Size()), unix.PROT_READ, unix.MAP_SHARED)
	if err != nil {
		return 0, fmt.Errorf("map %s: %w", file.Name(), err)
	}
	defer func() { _ = unix.Munmap(data) }()
	pages := make([]byte, (len(data)+os.Getpagesize()-1)/os.Getpagesize())
	_, _, errno := unix.Syscall(unix.SYS_MINCORE, uintptr(unsafe.Pointer(&data[0])), uintptr(len(data)), uintptr(unsafe.Pointer(&pages[0])))
	if errno != 0 {
		return 0, fmt.Errorf("mincore of %s: %w", file.Name(), errno)
	}
	resident := 0
	for _, state := range pages {
		resident += int(state & 1)
	}
	return float64(resident) / float64(len(pages)), nil
}
