package datadir

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"
)

// Move durably renames a file or directory within its parent directory. The new name must not
// exist.
func Move(from, to string) error {
	return within(filepath.Dir(from), func(d Dir) error {
		if _, err := d.Root.Lstat(filepath.Base(to)); err == nil {
			return fmt.Errorf("%s already exists", to)
		}
		return d.Rename(filepath.Base(from), filepath.Base(to))
	})
}

// MoveAndRecreate moves a directory and creates an empty one in its place. The empty directory is
// needed because a symbolic link may point to that path, and the directory's owner may lack the
// permission to create it again.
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

// MoveInto creates subdir in dir and moves the named entries of dir into it, in order.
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

// MoveBetween durably moves the named subdirectory, if it exists, from one directory to another on
// the same mount. If the name already exists at the destination, the move fails unless that is an
// empty directory.
func MoveBetween(from, to, name string) error {
	var dirs [2]*os.File
	for i, path := range []string{from, to} {
		err := within(path, func(d Dir) (err error) {
			dirs[i], err = d.Root.Open(".")
			return err
		})
		if err != nil {
			return err
		}
		defer dirs[i].Close()
	}
	if err := unix.Renameat(int(dirs[0].Fd()), name, int(dirs[1].Fd()), name); errors.Is(err, unix.ENOENT) {
		return nil
	} else if err != nil {
		return err
	}
	return errors.Join(dirs[1].Sync(), dirs[0].Sync())
}

// IsMountPoint reports whether a file system is mounted at dir. It always returns false on kernels
// before 5.8.
func IsMountPoint(dir string) bool {
	var at unix.Statx_t
	err := unix.Statx(unix.AT_FDCWD, dir, unix.AT_SYMLINK_NOFOLLOW, 0, &at)
	return err == nil && at.Attributes&unix.STATX_ATTR_MOUNT_ROOT != 0
}

// MountPointOf returns the innermost mount point that determines the content of dir, or "" if dir does not
// exist. Unlike IsMountPoint, it ignores a directory that is mounted on itself, as systemd does for a service.
func MountPointOf(dir string) string {
	dir, _ = filepath.Abs(dir) // This fails only without a working directory.
	dir, err := filepath.EvalSymlinks(dir)
	var own, parent unix.Stat_t
	if err != nil || unix.Stat(dir, &own) != nil {
		return ""
	}
	// On an overlay of several file systems, a file has another device than its directory.
	if own.Mode&unix.S_IFMT != unix.S_IFDIR && !IsMountPoint(dir) {
		return MountPointOf(filepath.Dir(dir))
	}
	var below []string
	for dir != "/" && unix.Stat(filepath.Dir(dir), &parent) == nil && parent.Dev == own.Dev {
		below = append(below, dir)
		dir = filepath.Dir(dir)
	}
	// A bind mount within one file system has the device of its parent.
	roots := mountRoots()
	for _, inner := range slices.Backward(below) {
		outer, isKnown := roots[dir]
		if isKnown && IsMountPoint(inner) && roots[inner] != filepath.Join(outer, strings.TrimPrefix(inner, dir)) {
			dir = inner
		}
	}
	return dir
}

// mountRoots maps each mount point to the directory of its file system that is mounted there. The map
// is empty without /proc.
func mountRoots() map[string]string {
	mounts, _ := mountinfo.GetMounts(nil)
	roots := map[string]string{}
	for _, m := range mounts {
		roots[m.Mountpoint] = m.Root
	}
	return roots
}
