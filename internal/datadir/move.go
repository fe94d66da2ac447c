package datadir

import (
	"fmt"
	"path/filepath"

	"golang.org/x/sys/unix"
)

// Move gives something a name that is free in its directory, durably.
func Move(from, to string) error {
	return within(filepath.Dir(from), func(d Dir) error {
		if _, err := d.Root.Lstat(filepath.Base(to)); err == nil {
			return fmt.Errorf("%s is there already", to)
		}
		return d.Rename(filepath.Base(from), filepath.Base(to))
	})
}

// MoveAndRecreate moves a directory and makes an empty one in its place: a link may lead to it,
// and its owner may be unable to make it.
func MoveAndRecreate(from, to string) error {
	owner, err := OwnerOf(from)
	if err != nil {
		return err
	}
	if err := Move(from, to); err != nil {
		return err
	}
	return mkdir(from, owner)
}

// MoveInto moves names of a directory, in their order, into a new directory within it.
func MoveInto(dir, subdir string, names []string) error {
	return within(dir, func(d Dir) error {
		if err := d.mkdir(subdir); err != nil {
			return err
		}
		for _, name := range names {
			if err := d.Root.Rename(name, filepath.Join(subdir, name)); err != nil {
				return err
			}
		}
		return d.Sync(".")
	})
}

// IsMountPoint reports whether a file system is mounted at a directory. A kernel before 5.8
// does not tell.
func IsMountPoint(dir string) bool {
	var at unix.Statx_t
	err := unix.Statx(unix.AT_FDCWD, dir, unix.AT_SYMLINK_NOFOLLOW, 0, &at)
	return err == nil && at.Attributes&unix.STATX_ATTR_MOUNT_ROOT != 0
}
