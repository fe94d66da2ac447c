package datadir

import (
	"cmp"
	"errors"
	"fmt"

	"golang.org/x/sys/unix"
)

// Space is the capacity that is left on a file system.
type Space struct {
	FreeBytes  int64  // available to an unprivileged process
	Inodes     uint64 // the total; 0 if the file system does not count them, as with Btrfs
	FreeInodes uint64
}

// SpaceOf returns the capacity that is left on the file system of dir.
func SpaceOf(dir string) (Space, error) {
	var disk unix.Statfs_t
	err := unix.Statfs(dir, &disk)
	if err == nil && disk.Blocks == 0 {
		err = errors.New("the file system does not report its size")
	}
	if err != nil {
		return Space{}, fmt.Errorf("get the free space of %s: %w", dir, err)
	}
	return Space{FreeBytes: freeBytes(&disk), Inodes: disk.Files, FreeInodes: disk.Ffree}, nil
}

// FreeBytes returns the space that is available to an unprivileged process on the file system of dir.
func FreeBytes(dir string) (int64, error) {
	space, err := SpaceOf(dir)
	return space.FreeBytes, err
}

// freeBytes counts blocks in units of f_frsize. f_bsize is the preferred I/O size, which is larger on
// FUSE file systems.
func freeBytes(disk *unix.Statfs_t) int64 {
	return int64(disk.Bavail) * int64(cmp.Or(disk.Frsize, disk.Bsize)) //nolint:unconvert // the fields are uint32 on s390x
}
