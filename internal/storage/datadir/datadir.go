// Package datadir provides safe access to a data directory, both for the service and for root.
//
// Root sets up, restores and replaces members in directories that the service user can modify at
// any time. This package ensures that nothing in such a directory can trick root into writing,
// moving or changing the owner of a file elsewhere. Files that root creates are given to the
// directory's owner. DESIGN.md lists the rules.
//
// The packages bootstrap and pki define what the files mean.
package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"golang.org/x/sys/unix"

	"kvd/internal/base/atomicfile"
	"kvd/internal/base/bounded"
)

// Mode is the permission mode of all directories. It prevents other users from reading the data.
const Mode = 0o700

// Dir is an open directory. Files are written to it atomically and are readable only by their
// owner. Symbolic links cannot escape from it.
type Dir struct {
	Root *os.Root
	// Owner becomes the owner of new files. It is nil if the process does not run as root or if
	// root owns the directory. New files then belong to the process's user.
	Owner *Owner
}

// Open opens a directory. The result remains valid if the directory is renamed or replaced. When it
// runs as root, Open restricts symbolic links: if another user may have created a link in the path,
// the path must end at a directory that the same user owns.
func Open(path string) (Dir, error) {
	root, err := openRoot(path)
	if err != nil {
		return Dir{}, err
	}
	d := Dir{Root: root}
	if err := d.FindOwner(); err != nil {
		return Dir{}, errors.Join(err, root.Close())
	}
	return d, nil
}

// Close closes the directory.
func (d Dir) Close() { d.Root.Close() }

// within opens the directory at path, calls do, and closes the directory.
func within(path string, do func(Dir) error) error {
	d, err := Open(path)
	if err != nil {
		return err
	}
	defer d.Close()
	return do(d)
}

// Read returns the content of a file.
func (d Dir) Read(name string) ([]byte, error) { return bounded.ReadIn(d.Root, name) }

// Write atomically replaces a file, and creates its parent directories if necessary.
func (d Dir) Write(name string, data []byte) error {
	if err := d.mkdirAll(filepath.Dir(name)); err != nil {
		return err
	}
	owner := d.Owner
	if old, err := d.Root.Lstat(name); err == nil && owner != nil && old.Mode().IsRegular() && uidOf(old) == owner.UID {
		owner = nil // The file keeps its group and mode.
	}
	return atomicfile.WriteIn(d.Root, name, data, atomicfile.Options{Owner: owner})
}

// Rename durably renames a file or directory within its parent directory.
func (d Dir) Rename(from, to string) error {
	if err := d.Root.Rename(from, to); err != nil {
		return err
	}
	return d.Sync(filepath.Dir(to))
}

// Remove removes a file or an empty directory. It is not an error if the name does not exist.
func (d Dir) Remove(name string) error {
	if err := d.Root.Remove(name); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// Sync makes the entries of a directory durable.
func (d Dir) Sync(name string) error { return atomicfile.SyncDirIn(d.Root, name) }

func (d Dir) mkdirAll(name string) error {
	if name == "." {
		return nil
	}
	if err := d.mkdirAll(filepath.Dir(name)); err != nil {
		return err
	}
	if err := d.mkdir(name); !errors.Is(err, fs.ErrExist) {
		return err
	}
	return nil
}

// mkdir durably creates a directory.
func (d Dir) mkdir(name string) error {
	if err := d.Root.Mkdir(name, Mode); err != nil {
		return &os.PathError{Op: "mkdir", Path: filepath.Join(d.Root.Name(), name), Err: errors.Unwrap(err)}
	}
	// Open with O_DIRECTORY, because another user may have replaced the new directory with a hard
	// link to a file, and chown must not give that file away.
	created, err := d.Root.OpenFile(name, unix.O_DIRECTORY, 0)
	if err != nil {
		return err
	}
	return errors.Join(chown(created, d.Owner), created.Close(), d.Sync(filepath.Dir(name)))
}

// mkdir creates one directory and gives it to owner.
func mkdir(path string, owner *Owner) error {
	return within(filepath.Dir(path), func(d Dir) error { return Dir{d.Root, owner}.mkdir(filepath.Base(path)) })
}

// MkdirAll creates a directory and any missing parents, and gives them to the owner of the nearest
// existing directory. It returns the directories that it created, innermost first.
func MkdirAll(path string) (created []string, err error) {
	owner, err := OwnerOf(path)
	if err != nil {
		return nil, err
	}
	return mkdirAll(path, func(dir string) error { return mkdir(dir, owner) })
}

// MkdirAllOwn creates a directory and any missing parents, owned by the current process. The
// service uses it.
func MkdirAllOwn(path string) error {
	_, err := mkdirAll(path, func(dir string) error {
		if err := os.Mkdir(dir, Mode); err != nil {
			return err
		}
		return atomicfile.SyncDir(filepath.Dir(dir))
	})
	return err
}

func mkdirAll(path string, mkdir func(string) error) (created []string, err error) {
	_, missing, err := nearest(path)
	if err != nil {
		return nil, err
	}
	for _, dir := range slices.Backward(missing) {
		if err := mkdir(dir); err == nil {
			created = slices.Insert(created, 0, dir)
		} else if !errors.Is(err, fs.ErrExist) { // if it exists, another process created it first
			return created, err
		}
	}
	return created, nil
}

// nearest returns the innermost existing directory of a path, and the missing directories below it,
// innermost first.
func nearest(path string) (dir string, missing []string, err error) {
	for dir = filepath.Clean(path); ; dir = filepath.Dir(dir) {
		info, err := os.Stat(dir)
		if err == nil && !info.IsDir() {
			err = &os.PathError{Op: "mkdir", Path: dir, Err: unix.ENOTDIR}
		}
		if !errors.Is(err, fs.ErrNotExist) || dir == filepath.Dir(dir) {
			return dir, missing, err
		}
		missing = append(missing, dir)
	}
}

// CheckUsable is like CheckWritable, but if the directory does not exist, it checks that the
// directory can be created.
func CheckUsable(path string) error {
	dir, _, err := nearest(path)
	if err != nil {
		return err
	}
	return CheckWritable(dir)
}

// CheckWritable returns an error if this process cannot write to a directory. It writes nothing.
func CheckWritable(dir string) error {
	if err := unix.Faccessat(unix.AT_FDCWD, dir, unix.W_OK|unix.X_OK, unix.AT_EACCESS); err != nil {
		return fmt.Errorf("the directory is not writable: %w", &os.PathError{Op: "access", Path: dir, Err: err})
	}
	return nil
}

// RemoveAll removes a directory and its contents.
func RemoveAll(path string) error {
	return within(filepath.Dir(path), func(d Dir) error { return d.Root.RemoveAll(filepath.Base(path)) })
}

// Kind describes the contents of a data directory.
type Kind int

// The kinds of data directories.
const (
	Empty Kind = iota
	Member
	Proxy
)

// Identify determines the kind of a data directory. A directory that does not exist is Empty.
func Identify(dir string) (Kind, error) {
	isMember, err := isDir(filepath.Join(dir, "member"))
	if err != nil {
		return Empty, err
	}
	isProxy, err := isDir(filepath.Join(dir, "proxy"))
	if err != nil {
		return Empty, err
	}
	switch {
	case isMember && isProxy:
		return Empty, fmt.Errorf("invalid data directory %s: both member and proxy directories exist; move the unused one elsewhere", dir)
	case isMember:
		return Member, nil
	case isProxy:
		return Proxy, nil
	}
	return Empty, nil
}

func isDir(path string) (bool, error) {
	info, err := os.Stat(path)
	if errors.Is(err, os.ErrNotExist) {
		return false, CheckLinks(path)
	}
	if err != nil {
		return false, fmt.Errorf("inspect the data directory: %w", err)
	}
	if !info.IsDir() {
		return false, fmt.Errorf("inspect the data directory: %s is not a directory", path)
	}
	return true, nil
}
