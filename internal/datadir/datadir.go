// Package datadir is a data directory as the service sees it, and as root does. Root sets
// members up, restores and replaces them in directories where the service's user may put
// anything at any moment: nothing there makes root write, move or give away a file elsewhere,
// and what root makes belongs to the directory's owner. DESIGN.md has the rules.
//
// What the files of a member mean is the matter of bootstrap and authority.
package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"golang.org/x/sys/unix"

	"kvd/internal/atomicfile"
)

// Mode is that of all directories: no other user may read the data.
const Mode = 0o700

// Dir is an open directory. What is written there appears whole or not at all, and only its
// owner may read it. No link leads out of it.
type Dir struct {
	Root *os.Root
	// Owner is given what is made; nil: the process keeps it, as it is not root, or the
	// directory is root's.
	Owner *Owner
}

// Open opens a directory, to work in it whatever happens to its name meanwhile. Root follows
// a link that another user may have made only to a directory of that user.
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

// within calls do with the directory at path open.
func within(path string, do func(Dir) error) error {
	d, err := Open(path)
	if err != nil {
		return err
	}
	defer d.Close()
	return do(d)
}

// Read returns the content of a file.
func (d Dir) Read(name string) ([]byte, error) { return d.Root.ReadFile(name) }

// Write replaces a file, and makes the directories above it.
func (d Dir) Write(name string, data []byte) error {
	if err := d.mkdirAll(filepath.Dir(name)); err != nil {
		return err
	}
	return atomicfile.WriteIn(d.Root, name, data, atomicfile.Options{Owner: d.Owner})
}

// Rename renames something within its directory, durably.
func (d Dir) Rename(from, to string) error {
	if err := d.Root.Rename(from, to); err != nil {
		return err
	}
	return d.Sync(filepath.Dir(to))
}

// Remove removes a file or an empty directory, if it is there.
func (d Dir) Remove(name string) error {
	if err := d.Root.Remove(name); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// Sync makes the names in a directory durable.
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

// mkdir makes a directory, durably.
func (d Dir) mkdir(name string) error {
	if err := d.Root.Mkdir(name, Mode); err != nil {
		return &os.PathError{Op: "mkdir", Path: filepath.Join(d.Root.Name(), name), Err: errors.Unwrap(err)}
	}
	made, err := d.Root.OpenFile(name, unix.O_DIRECTORY, 0) // by now the name may be a hard link's
	if err != nil {
		return err
	}
	return errors.Join(chown(made, d.Owner), made.Close(), d.Sync(filepath.Dir(name)))
}

// mkdir makes one directory for an owner.
func mkdir(path string, owner *Owner) error {
	return within(filepath.Dir(path), func(d Dir) error { return Dir{d.Root, owner}.mkdir(filepath.Base(path)) })
}

// MkdirAll makes a directory and what is missing above it, for the owner of what they are made
// in. It returns those that it has made, the innermost first.
func MkdirAll(path string) (made []string, err error) {
	owner, err := OwnerOf(path)
	if err != nil {
		return nil, err
	}
	return mkdirAll(path, func(dir string) error { return mkdir(dir, owner) })
}

// MkdirAllOwn makes a directory and what is missing above it for this process, as the service does.
func MkdirAllOwn(path string) error {
	_, err := mkdirAll(path, func(dir string) error {
		if err := os.Mkdir(dir, Mode); err != nil {
			return err
		}
		return atomicfile.SyncDir(filepath.Dir(dir))
	})
	return err
}

func mkdirAll(path string, mkdir func(string) error) (made []string, err error) {
	_, missing, err := nearest(path)
	if err != nil {
		return nil, err
	}
	for _, dir := range slices.Backward(missing) {
		if err := mkdir(dir); err == nil {
			made = slices.Insert(made, 0, dir)
		} else if !errors.Is(err, fs.ErrExist) { // else another process was quicker
			return made, err
		}
	}
	return made, nil
}

// nearest returns the innermost directory of a path that exists, and the missing ones below it,
// the innermost first.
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

// CheckUsable is CheckWritable for a directory that is made if it is missing.
func CheckUsable(path string) error {
	dir, _, err := nearest(path)
	if err != nil {
		return err
	}
	return CheckWritable(dir)
}

// CheckWritable returns why this process could not write into a directory. It writes nothing.
func CheckWritable(dir string) error {
	if err := unix.Faccessat(unix.AT_FDCWD, dir, unix.W_OK|unix.X_OK, unix.AT_EACCESS); err != nil {
		return fmt.Errorf("the directory cannot be written to: %w", &os.PathError{Op: "access", Path: dir, Err: err})
	}
	return nil
}

// RemoveAll removes a directory with all that is in it.
func RemoveAll(path string) error {
	return within(filepath.Dir(path), func(d Dir) error { return d.Root.RemoveAll(filepath.Base(path)) })
}
