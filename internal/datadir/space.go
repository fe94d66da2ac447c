package datadir

import (
	"cmp"
	"errors"
	"fmt"

	"golang.org/x/sys/unix"
)

// FreeBytes returns the space that is available to an unprivileged process on the file system of dir.
func FreeBytes(dir string) (int64, error) {
	var disk unix.Statfs_t
	err := unix.Statfs(dir, &disk)
	if err == nil && disk.Blocks == 0 {
		err = errors.New("the file system does not report its size")
	}
	if err != nil {
		return 0, fmt.Errorf("get the free space of %s: %w", dir, err)
	}
	return freeBytes(&disk), nil
}

// freeBytes counts blocks in units of f_frsize. f_bsize is the preferred I/O size, which is larger on
// FUSE file systems.
func freeBytes(disk *unix.Statfs_t) int64 {
	return int64(disk.Bavail) * int64(cmp.Or(disk.Frsize, disk.Bsize)) //nolint:unconvert // the fields are uint32 on s390x
}
