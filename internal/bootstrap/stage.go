package bootstrap

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"
)

// stage is a directory that something is built in, beside the place that it gets. As
// long as root builds there nobody else can enter, so that nothing in it is a link of
// his.
type stage struct {
	in   *os.Root // the directory that it is in
	name string   // there
	path string
	dir  *os.File // holds the lock that keeps others from building here
}

// newStage makes it, or takes and empties what an earlier run has left that died.
func newStage(path string) (_ *stage, err error) {
	in, err := OpenPlace(filepath.Dir(path))
	if err != nil {
		return nil, err
	}
	s := &stage{in: in, name: filepath.Base(path), path: path}
	defer func() {
		if err != nil {
			s.close()
		}
	}()
	if err := in.Mkdir(s.name, dirMode); err != nil && !errors.Is(err, os.ErrExist) {
		return nil, &os.PathError{Op: "mkdir", Path: path, Err: errors.Unwrap(err)}
	}
	info, err := in.Lstat(s.name)
	if err != nil {
		return nil, err
	}
	if !info.IsDir() {
		return nil, fmt.Errorf("%s is in the way: it is no directory of an earlier restore, but %s of user %d; nothing has been changed: remove it",
			path, kindOf(info.Mode()), ownerOf(info).Uid)
	}
	if s.dir, err = in.OpenFile(s.name, unix.O_DIRECTORY, 0); err != nil {
		return nil, err
	}
	if err := unix.Flock(int(s.dir.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		return nil, fmt.Errorf("%w: %s restores into %s", ErrHeld, HolderOf(path), filepath.Dir(path))
	}
	if os.Geteuid() == 0 {
		if err := errors.Join(s.dir.Chown(0, 0), s.dir.Chmod(dirMode)); err != nil {
			return nil, err
		}
	}
	return s, s.empty()
}

func kindOf(mode fs.FileMode) string {
	switch {
	case mode&fs.ModeSymlink != 0:
		return "a link"
	case mode.IsRegular():
		return "a file"
	}
	return "a special file"
}

// inside returns a path to what is in the stage. Root's leads there whatever has the stage's
// name meanwhile.
func (s *stage) inside(name string) string {
	if os.Geteuid() != 0 {
		return filepath.Join(s.path, name)
	}
	return filepath.Join(s.descriptor(), name)
}

func (s *stage) descriptor() string { return fmt.Sprintf("/proc/self/fd/%d", s.dir.Fd()) }

// explain puts the stage's own name into an error.
func (s *stage) explain(err error) error {
	if err == nil || !strings.Contains(err.Error(), s.descriptor()) {
		return err
	}
	return &renamed{err, strings.ReplaceAll(err.Error(), s.descriptor(), s.path)}
}

type renamed struct {
	error
	text string
}

func (r *renamed) Error() string { return r.text }
func (r *renamed) Unwrap() error { return r.error }

// empty removes what is in the stage.
func (s *stage) empty() error {
	left, err := os.ReadDir(s.inside("."))
	for _, e := range left {
		err = errors.Join(err, os.RemoveAll(s.inside(e.Name())))
	}
	return s.explain(err)
}

// lift puts what is in a directory of the stage into the stage itself.
func (s *stage) lift(name string) error {
	all, err := os.ReadDir(s.inside(name))
	for _, e := range all {
		err = errors.Join(err, os.Rename(s.inside(filepath.Join(name, e.Name())), s.inside(e.Name())))
	}
	return s.explain(errors.Join(err, os.Remove(s.inside(name)), s.dir.Sync()))
}

// give gives all of it away. The stage itself is last: from then on its owner can change
// what is below.
func (s *stage) give(to heir) error {
	if os.Geteuid() != 0 || to.uid == 0 {
		return nil
	}
	var all []string
	err := filepath.WalkDir(s.descriptor()+"/.", func(path string, _ fs.DirEntry, err error) error {
		all = append(all, path)
		return err
	})
	for _, path := range slices.Backward(all) {
		err = errors.Join(err, os.Lchown(path, to.uid, to.gid))
	}
	return s.explain(err)
}

// become gives the stage another name in its directory, durably.
func (s *stage) become(name string) error {
	if err := s.in.Rename(s.name, name); err != nil {
		return &os.LinkError{Op: "rename", Old: s.path, New: filepath.Join(filepath.Dir(s.path), name), Err: errors.Unwrap(err)}
	}
	s.name = name
	return syncPlace(s.in)
}

// dissolve moves the stage's files into the directory that it is in, durably, and gives that away
// if it is root's, as a new file system is.
func (s *stage) dissolve(to heir) error {
	in, err := s.in.Open(".")
	if err != nil {
		return err
	}
	defer in.Close()
	info, err := in.Stat()
	if err == nil && ownerOf(info).Uid == 0 {
		err = to.take(in)
	}
	if err != nil {
		return err
	}
	files, err := os.ReadDir(s.inside("."))
	for _, file := range files {
		err = errors.Join(err, s.in.Rename(filepath.Join(s.name, file.Name()), file.Name()))
	}
	return s.explain(errors.Join(err, s.in.Remove(s.name), in.Sync()))
}

// discard removes the stage.
func (s *stage) discard() error { return errors.Join(s.empty(), s.in.Remove(s.name)) }

func (s *stage) close() {
	if s.dir != nil {
		s.dir.Close() // it was only read
	}
	s.in.Close()
}
