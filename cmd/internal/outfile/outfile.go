// Package outfile writes to the file that a user has named. A regular file is replaced at one
// moment, when the new one is complete and on disk. A device, a pipe or a descriptor is
// written to, and a link is followed: none of these is ever replaced.
package outfile

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
)

// maxLinks is how many links may lead to a file, as in Linux.
const maxLinks = 40

// Target is what a name leads to.
type Target struct {
	Path   string      // behind all links
	Old    fs.FileInfo // the regular file that would be replaced; nil: none
	Stream bool        // it is written to as it is
}

// Find follows a name to its target, which need not exist.
func Find(name string) (Target, error) {
	path := name
	for range maxLinks {
		if IsStdout(path) {
			return Target{Path: path, Stream: true}, nil
		}
		dir, base := filepath.Split(path)
		resolved, err := filepath.EvalSymlinks(dir + ".")
		if err != nil {
			return Target{Path: path}, nil // what is wrong with it is seen when the file is made
		}
		if strings.HasPrefix(resolved, "/proc/") { // a descriptor, whatever it is open for
			return Target{Path: filepath.Join(resolved, base), Stream: true}, nil
		}
		if path != name { // a link may have .. in it
			path = filepath.Join(resolved, base)
		}
		info, err := os.Lstat(path)
		switch {
		case err != nil:
			return Target{Path: path}, nil
		case info.IsDir():
			return Target{}, errors.New("it is a directory: name a file in it")
		case info.Mode().IsRegular():
			return Target{Path: path, Old: info}, nil
		case info.Mode()&fs.ModeSymlink == 0:
			return Target{Path: path, Stream: true}, nil
		}
		if path, err = follow(path, info); err != nil {
			return Target{}, err
		}
	}
	return Target{}, syscall.ELOOP
}

// follow reads a link of this user or of root. By another user's, root could be made to
// overwrite any file, with a snapshot saved to /tmp or to the directory of the service.
func follow(link string, info fs.FileInfo) (string, error) {
	to, err := os.Readlink(link)
	if err != nil {
		return "", err
	}
	// The links of /dev are the system's, also where a container shows no root as their owner.
	dir, _ := filepath.Split(link)
	if owner := int(info.Sys().(*syscall.Stat_t).Uid); owner != 0 && owner != os.Geteuid() && dir != "/dev/" {
		return "", fmt.Errorf("it is a link to %q that another user (%d) has made: name that file, if it is meant", to, owner)
	}
	if filepath.IsAbs(to) {
		return to, nil
	}
	return dir + to, nil // not cleaned: dir may be a link, too
}

// IsStdout reports whether a path is a name of the standard output of this process.
func IsStdout(path string) bool {
	return slices.Contains([]string{"/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"}, filepath.Clean(path))
}

// File is an output that is being written.
type File struct {
	io.Writer
	// Temp is the file that takes the target's name in the end; nil for a stream.
	Temp *os.File

	path   string
	stream *os.File // nil for standard output, which stays open
}

// Open begins to write to the target. create makes the temporary file beside a path, as
// CreateTemp does. The caller calls Discard in any case, and before that Commit if all went well.
func (t Target) Open(stdout io.Writer, create func(path string) (*os.File, error)) (*File, error) {
	if IsStdout(t.Path) {
		return &File{Writer: stdout}, nil
	}
	if t.Stream {
		stream, err := os.OpenFile(t.Path, os.O_WRONLY, 0)
		if err != nil {
			return nil, err
		}
		return &File{Writer: stream, stream: stream}, nil
	}
	temp, err := create(t.Path)
	if err != nil {
		return nil, err
	}
	return &File{Writer: temp, Temp: temp, path: t.Path}, nil
}

// CreateTemp makes a hidden file beside path, which only its owner may read.
func CreateTemp(path string) (*os.File, error) {
	return os.CreateTemp(filepath.Dir(path), "."+filepath.Base(path)+".*")
}

// Commit brings what was written to its place, so that it survives a power failure.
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
	if err := os.Rename(f.Temp.Name(), f.path); err != nil {
		return err
	}
	temp := f.Temp
	f.Temp = nil
	dir, err := os.Open(filepath.Dir(f.path))
	if err == nil {
		err = errors.Join(dir.Sync(), dir.Close())
	}
	return errors.Join(err, temp.Close())
}

// Discard removes what was not committed.
func (f *File) Discard() {
	if f.stream != nil {
		f.stream.Close()
	}
	if f.Temp != nil {
		os.Remove(f.Temp.Name()) //nolint:errcheck // the error that led here is the one to tell
		f.Temp.Close()
	}
}
