package datadir

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"
)

// openRoot opens a directory, following symbolic links by the same rules as Open.
func openRoot(dir string) (*os.Root, error) {
	if os.Geteuid() != 0 {
		return os.OpenRoot(dir)
	}
	w, err := walk(dir)
	if err != nil {
		return nil, err
	}
	defer w.at.Close()
	root, err := os.OpenRoot(w.real)
	if err != nil {
		return nil, err
	}
	expected, err := w.at.Stat()
	if err == nil {
		var found os.FileInfo
		if found, err = root.Stat("."); err == nil && !os.SameFile(expected, found) {
			err = fmt.Errorf("%s was moved by another process while it was being opened; identify that process and try again", dir)
		}
	}
	if err != nil {
		return nil, errors.Join(err, root.Close())
	}
	return root, nil
}

// RealPath resolves the symbolic links in a directory's path by the same rules as Open.
func RealPath(dir string) (string, error) {
	if os.Geteuid() != 0 {
		return filepath.EvalSymlinks(dir)
	}
	w, err := walk(dir)
	if err != nil {
		return "", err
	}
	return w.real, w.at.Close()
}

// CheckLinks returns an error if a path leads through a dangling symbolic link. Such a path must not
// count as absent, because the link's target may have been moved or may not be mounted.
func CheckLinks(path string) error {
	for ; path != filepath.Dir(path); path = filepath.Dir(path) {
		if _, err := os.Stat(path); !errors.Is(err, os.ErrNotExist) {
			return nil
		}
		if target, err := os.Readlink(path); err == nil {
			return fmt.Errorf("%s is a symbolic link to %s, which does not exist; "+
				"restore or mount the target, or remove the link", path, target)
		}
	}
	return nil
}

// pathWalker resolves a path one element at a time.
type pathWalker struct {
	at    *os.File // current directory, opened with O_PATH; the caller closes it
	real  string   // path of that directory, without symbolic links
	links []link   // links that a user other than root may have created
}

type link struct {
	path, to string
	user     int
}

// maxLinks is the number of symbolic links that the kernel follows for one path.
const maxLinks = 40

// walk resolves a directory one element at a time, so that it can check the owner of each symbolic
// link.
func walk(dir string) (_ *pathWalker, err error) {
	w := &pathWalker{}
	defer func() {
		if err != nil && w.at != nil {
			w.at.Close()
		}
	}()
	if err := w.start(dir); err != nil {
		return nil, err
	}
	left := strings.Split(dir, "/")
	for followed := 0; len(left) > 0; {
		name := left[0]
		left = left[1:]
		if name == "" || name == "." {
			continue
		}
		to, err := w.step(name)
		if err != nil {
			return nil, err
		}
		if to == "" {
			continue
		}
		followed++
		if followed > maxLinks {
			return nil, &os.PathError{Op: "open", Path: dir, Err: unix.ELOOP}
		}
		if filepath.IsAbs(to) {
			if err := w.start(to); err != nil {
				return nil, err
			}
		}
		left = slices.Concat(strings.Split(to, "/"), left)
	}
	return w, w.checkLinkOwners()
}

// start moves to the directory from which path is resolved: the root or the working directory.
func (w *pathWalker) start(path string) error {
	from := "."
	if filepath.IsAbs(path) {
		from = "/"
	}
	at, err := os.OpenFile(from, unix.O_PATH|unix.O_DIRECTORY, 0)
	if err != nil {
		return err
	}
	w.move(at, from)
	return nil
}

func (w *pathWalker) move(at *os.File, real string) {
	if w.at != nil {
		w.at.Close()
	}
	w.at = at
	w.real = real
}

// step moves into the named subdirectory. If name is a symbolic link, step returns its target and
// does not move.
func (w *pathWalker) step(name string) (to string, err error) {
	path := filepath.Join(w.real, name)
	fd, err := unix.Openat(int(w.at.Fd()), name, unix.O_PATH|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0)
	if err != nil {
		return "", &os.PathError{Op: "open", Path: path, Err: err}
	}
	next := os.NewFile(uintptr(fd), path)
	info, err := next.Stat()
	switch {
	case err != nil:
	case info.IsDir():
		w.move(next, path)
		return "", nil
	case info.Mode()&os.ModeSymlink == 0:
		err = &os.PathError{Op: "open", Path: path, Err: unix.ENOTDIR}
	default:
		to, err = w.readLink(path, next)
	}
	return to, errors.Join(err, next.Close())
}

// readLink reads a symbolic link. It records the link if a user other than root may have created
// it, which means that such a user owns the link or its directory.
func (w *pathWalker) readLink(path string, at *os.File) (to string, err error) {
	text := make([]byte, unix.PathMax)
	n, err := unix.Readlinkat(int(at.Fd()), "", text)
	if err != nil {
		return "", &os.PathError{Op: "readlink", Path: path, Err: err}
	}
	to = string(text[:n])
	for _, file := range []*os.File{at, w.at} {
		info, err := file.Stat()
		if err != nil {
			return "", err
		}
		if user := uidOf(info); user != 0 {
			w.links = append(w.links, link{path, to, user})
		}
	}
	return to, nil
}

// checkLinkOwners rejects a path that leads through one user's link to a directory that another
// user owns.
func (w *pathWalker) checkLinkOwners() error {
	info, err := w.at.Stat()
	if err != nil {
		return err
	}
	for _, l := range w.links {
		if at := uidOf(info); at != l.user {
			return fmt.Errorf("%s is a link to %s that user %d may have created, but %s belongs to user %d: "+
				"root does not follow such a link, and the target is unchanged; "+
				"remove the link, or specify the directory itself",
				l.path, l.to, l.user, w.real, at)
		}
	}
	return nil
}
