// Package atomicfile replaces files atomically. A concurrent reader, or a process that starts after
// a power failure, sees either the old content or the complete new content. The package writes a
// temporary file in the same directory, syncs it, renames it, and syncs the directory.
//
// Write and Create are for paths that a user supplies. They follow symbolic links, and they write
// directly to a device, a pipe or a file descriptor instead of replacing it. WriteIn is for a
// directory that another user controls. It replaces whatever has the given name, and never escapes
// from the directory.
//
// A file that is replaced keeps its owner, mode and ACL, so that its readers can still read it.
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

// Options controls how the file is created. With the zero value, only the writing user can read a
// new file.
type Options struct {
	Mode fs.FileMode // of a new file, regardless of the umask; default 0600
	// Owner is the owner of the file. If it is set, Owner and Mode also apply to a file that exists.
	Owner *Owner
	// Private removes the permissions of "others" from a file that exists. It is for secret content
	// in a file that usually has none.
	Private bool
	Stdout  io.Writer // used if the path names standard output; default os.Stdout
	// CreateTemp creates the temporary file for a path, in the same directory. By default, it is a
	// hidden file with a random name that ends in .tmp.
	CreateTemp func(path string) (*os.File, error)
}

// Owner is the user and the group of a file.
type Owner struct{ UID, GID int }

// OwnerOf returns the owner of a file.
func OwnerOf(info fs.FileInfo) Owner {
	stat := info.Sys().(*syscall.Stat_t)
	return Owner{int(stat.Uid), int(stat.Gid)}
}

// Write atomically creates or replaces the file at path.
func Write(path string, data []byte, o Options) error {
	f, err := Create(path, o)
	if err != nil {
		return err
	}
	return f.writeAll(data)
}

// WriteIn is like Write, for a name within root. If the name is a symbolic link, WriteIn replaces
// the link instead of following it.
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
	// Temp is the temporary file that Commit renames to the target. It is nil for a stream, and
	// after Commit.
	Temp *os.File

	options  Options
	dir      directory
	tempName string   // within dir
	stream   *os.File // nil for standard output, which is never closed
}

// Create starts writing the file at path. The caller must call Commit on success, and must always
// call Discard afterward.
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
	f := &File{Target: target, options: o, dir: dir}
	if o.CreateTemp == nil {
		parent, base := filepath.Split(target.Path)
		f.tempName = parent + "." + base + "." + rand.Text()[:8] + ".tmp"
		f.Temp, err = dir.OpenFile(f.tempName, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	} else {
		f.Temp, err = o.CreateTemp(target.Path)
		if err == nil {
			f.tempName = f.Temp.Name()
		}
	}
	if err != nil {
		return nil, err
	}
	f.Writer = f.Temp
	return f, nil
}

func (f *File) writeAll(data []byte) error {
	defer f.Discard()
	if _, err := f.Write(data); err != nil {
		return err
	}
	return f.Commit()
}

// Commit durably replaces the target with the written content.
func (f *File) Commit() error {
	if f.stream != nil {
		return f.stream.Close()
	}
	if f.Temp == nil {
		return nil
	}
	if err := f.setAccess(); err != nil {
		return err
	}
	if err := f.Temp.Sync(); err != nil {
		return err
	}
	// Rename before closing, so that a lock on the file excludes other writers until it has its
	// final name.
	if err := f.dir.Rename(f.tempName, f.Path); err != nil {
		return err
	}
	temp := f.Temp
	f.Temp = nil
	parent, _ := filepath.Split(f.Path) // not cleaned, because ".." may follow a symbolic link
	return errors.Join(syncDir(f.dir, parent+"."), temp.Close())
}

// setAccess gives the temporary file its final owner and mode.
func (f *File) setAccess() error {
	o := f.options
	if o.Owner != nil {
		if err := f.Temp.Chown(o.Owner.UID, o.Owner.GID); err != nil {
			return err
		}
	} else if old := predecessor(f.dir, f.Path); old != nil {
		return keepAccess(f.Temp, old, o.Private)
	}
	if o.Mode == 0 {
		return nil
	}
	return f.Temp.Chmod(o.Mode)
}

// Discard releases the file. It removes the temporary file unless Commit has renamed it.
func (f *File) Discard() {
	if f.stream != nil {
		f.stream.Close()
	}
	if f.Temp != nil {
		f.dir.Remove(f.tempName) //nolint:errcheck // the error that led here is the one to report
		f.Temp.Close()
	}
}

// Rename durably renames a complete, synced file within its directory.
func Rename(from, to string) error {
	if err := KeepAccess(from, to); err != nil {
		return err
	}
	if err := os.Rename(from, to); err != nil {
		return err
	}
	return SyncDir(filepath.Dir(to))
}

// SyncDir makes the creations, renames and removals in a directory durable.
func SyncDir(path string) error { return syncDir(wholeFS{}, path) }

// SyncDirIn is like SyncDir, for a name within root.
func SyncDirIn(root *os.Root, name string) error { return syncDir(root, name) }

func syncDir(in directory, name string) error {
	dir, err := in.OpenFile(name, os.O_RDONLY|syscall.O_DIRECTORY, 0)
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}

// directory is the scope in which names are resolved: an *os.Root, or the whole file system.
type directory interface {
	OpenFile(name string, flag int, perm fs.FileMode) (*os.File, error)
	Lstat(name string) (fs.FileInfo, error)
	Rename(from, to string) error
	Remove(name string) error
}

// wholeFS is the whole file system.
type wholeFS struct{}

func (wholeFS) OpenFile(name string, flag int, perm fs.FileMode) (*os.File, error) {
	return os.OpenFile(name, flag, perm)
}
func (wholeFS) Rename(from, to string) error           { return os.Rename(from, to) }
func (wholeFS) Remove(name string) error               { return os.Remove(name) }
func (wholeFS) Lstat(name string) (fs.FileInfo, error) { return os.Lstat(name) }
