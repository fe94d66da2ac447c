package atomicfile

import (
	"errors"
	"fmt"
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
	if owner := OwnerOf(info).UID; owner != 0 && owner != os.Geteuid() && dir != "/dev/" {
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
