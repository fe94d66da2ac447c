// Package atomicfile writes a file so that a reader, and a start after a power failure, find
// either the old content or all of the new: it writes a temporary file beside it, syncs that,
// renames it and syncs the directory.
//
// Write and Create take a path as a user gives it. They follow links and write straight to a
// device, a pipe or a descriptor: none of these is ever replaced. WriteIn is for a directory
// that another user controls: it replaces whatever has the name, and never leaves the directory.
package atomicfile

import (
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
)

// Options say how the new file is made. With the zero value only its writer may read it.
type Options struct {
	Mode   fs.FileMode // whatever the umask; 0: 0600
	Owner  *Owner      // nil: the writer
	Stdout io.Writer   // stands for the standard output; nil: os.Stdout
	// CreateTemp makes the temporary file for a path, in the same directory; nil: a hidden one
	// with a random name that ends in .tmp.
	CreateTemp func(path string) (*os.File, error)
}

// Owner is the user and the group of a file.
type Owner struct{ UID, GID int }

// OwnerOf returns the owner of a file.
func OwnerOf(info fs.FileInfo) Owner {
	stat := info.Sys().(*syscall.Stat_t)
	return Owner{int(stat.Uid), int(stat.Gid)}
}

// Write replaces the content of the file at path, or makes the file.
func Write(path string, data []byte, o Options) error {
	f, err := Create(path, o)
	if err != nil {
		return err
	}
	return f.writeAll(data)
}

// WriteIn is Write for a name within root. A link of that name is replaced, not followed.
func WriteIn(root *os.Root, name string, data []byte, o Options) error {
	f, err := createTemp(root, Target{Path: name}, o)
	if err != nil {
		return err
	}
	return f.writeAll(data)
}

// File is a file that is being written.
type File struct {
	io.Writer
	Target
	// Temp gets the target's name at Commit; nil for a stream, and afterwards.
	Temp *os.File

	dir      directory
	tempName string   // within dir
	stream   *os.File // nil for the standard output, which stays open
}

// Create begins to write the file at path. The caller calls Discard in any case, and before
// that Commit if all went well.
func Create(path string, o Options) (*File, error) {
	target, err := Find(path)
	switch {
	case err != nil:
		return nil, fmt.Errorf("%s: %w", path, err)
	case IsStdout(target.Path):
		return &File{Writer: cmp.Or[io.Writer](o.Stdout, os.Stdout), Target: target}, nil
	case !target.Stream:
		return createTemp(wholeFS{}, target, o)
	}
	stream, err := os.OpenFile(target.Path, os.O_WRONLY, 0)
	if err != nil {
		return nil, err
	}
	return &File{Writer: stream, Target: target, stream: stream}, nil
}

func createTemp(dir directory, target Target, o Options) (_ *File, err error) {
	f := &File{Target: target, dir: dir}
	if o.CreateTemp == nil {
		parent, base := filepath.Split(target.Path)
		f.tempName = parent + "." + base + "." + rand.Text()[:8] + ".tmp"
		f.Temp, err = dir.OpenFile(f.tempName, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	} else if f.Temp, err = o.CreateTemp(target.Path); err == nil {
		f.tempName = f.Temp.Name()
	}
	if err != nil {
		return nil, err
	}
	f.Writer = f.Temp
	if o.Owner != nil {
		err = f.Temp.Chown(o.Owner.UID, o.Owner.GID)
	}
	if err == nil && o.Mode != 0 {
		err = f.Temp.Chmod(o.Mode)
	}
	if err != nil {
		f.Discard()
		return nil, err
	}
	return f, nil
}

func (f *File) writeAll(data []byte) error {
	defer f.Discard()
	if _, err := f.Write(data); err != nil {
		return err
	}
	return f.Commit()
}

// Commit gives what was written the target's name, durably.
func (f *File) Commit() error {
	if f.stream != nil {
		return f.stream.Close()
	}
	if f.Temp == nil {
		return nil
	}
	if err := f.Temp.Sync(); err != nil {
		return err
	}
	// It is closed afterwards: a lock on it keeps other writers off until it has its name.
	if err := f.dir.Rename(f.tempName, f.Path); err != nil {
		return err
	}
	temp := f.Temp
	f.Temp = nil
	parent, _ := filepath.Split(f.Path) // not cleaned: a link may stand before a ..
	return errors.Join(syncDir(f.dir, parent+"."), temp.Close())
}

// Discard removes what was not committed.
func (f *File) Discard() {
	if f.stream != nil {
		f.stream.Close()
	}
	if f.Temp != nil {
		f.dir.Remove(f.tempName) //nolint:errcheck // the error that led here is the one to report
		f.Temp.Close()
	}
}

// Rename gives a file that is complete and synced another name in its directory, durably.
func Rename(from, to string) error {
	if err := os.Rename(from, to); err != nil {
		return err
	}
	return SyncDir(filepath.Dir(to))
}

// SyncDir makes durable what was created, renamed or removed in a directory.
func SyncDir(path string) error { return syncDir(wholeFS{}, path) }

// SyncDirIn is SyncDir for a name within root.
func SyncDirIn(root *os.Root, name string) error { return syncDir(root, name) }

func syncDir(in directory, name string) error {
	dir, err := in.OpenFile(name, os.O_RDONLY|syscall.O_DIRECTORY, 0)
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}

// directory is where names are looked up: an *os.Root, or anywhere.
type directory interface {
	OpenFile(name string, flag int, perm fs.FileMode) (*os.File, error)
	Rename(from, to string) error
	Remove(name string) error
}

// wholeFS is the whole file system.
type wholeFS struct{}

func (wholeFS) OpenFile(name string, flag int, perm fs.FileMode) (*os.File, error) {
	return os.OpenFile(name, flag, perm)
}
func (wholeFS) Rename(from, to string) error { return os.Rename(from, to) }
func (wholeFS) Remove(name string) error     { return os.Remove(name) }
