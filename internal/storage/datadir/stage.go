package datadir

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

const (
	// StageSuffix is the name suffix of a staging directory.
	StageSuffix = ".restoring"
	// ScratchName is the name of the scratch directory within the data directory.
	ScratchName = "backup" + StageSuffix
)

// Stage is a staging directory, in which files are built next to their final location. While root
// uses it, no other user can enter it, so it cannot contain another user's symbolic links.
type Stage struct {
	parent  Dir      // its Owner receives the finished files
	name    string   // within parent
	path    string   // as the caller gave it, for messages
	dir     *os.File // holds the lock that excludes other processes
	created []string // parent directories that were created for the stage, innermost first
}

// NewStage creates a staging directory and any missing parents. The finished files will belong to
// the given owner. If a crashed process left the directory behind, NewStage empties it.
func NewStage(path string, owner *Owner) (_ *Stage, err error) {
	s := &Stage{name: filepath.Base(path), path: path}
	defer func() {
		if err != nil {
			s.Close()
			s.removeParents()
		}
	}()
	parent := filepath.Dir(path)
	s.created, err = mkdirAll(parent, func(dir string) error { return mkdir(dir, owner) })
	if err != nil {
		return nil, fmt.Errorf("create the data directory: %w", err)
	}
	if err := CheckWritable(parent); err != nil {
		return nil, err
	}
	s.parent.Root, err = openRoot(parent)
	if err != nil {
		return nil, err
	}
	s.parent.Owner = owner
	if err := s.lock(); err != nil {
		return nil, err
	}
	return s, s.empty()
}

// NewScratch creates a stage for the temporary files of a restore. It is inside the data directory,
// which is often on a dedicated disk with enough free space.
func NewScratch(dataDir string) (*Stage, error) {
	owner, err := OwnerOf(dataDir)
	if err != nil {
		return nil, err
	}
	return NewStage(filepath.Join(dataDir, ScratchName), owner)
}

// lock creates or opens the directory, and excludes other processes and users from it.
func (s *Stage) lock() error {
	if err := s.parent.Root.Mkdir(s.name, Mode); err != nil && !errors.Is(err, os.ErrExist) {
		return &os.PathError{Op: "mkdir", Path: s.path, Err: errors.Unwrap(err)}
	}
	info, err := s.parent.Root.Lstat(s.name)
	if err != nil {
		return err
	}
	if !info.IsDir() {
		return fmt.Errorf("%s is in the way: it is not a directory from an earlier restore, but %s of user %d; "+
			"nothing has been changed; remove it and try again",
			s.path, describeType(info.Mode()), uidOf(info))
	}
	s.dir, err = s.parent.Root.OpenFile(s.name, unix.O_DIRECTORY, 0)
	if err != nil {
		return err
	}
	if err := unix.Flock(int(s.dir.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		return fmt.Errorf("%w: %s is restoring into %s", ErrHeld, HolderOf(s.path), filepath.Dir(s.path))
	}
	if os.Geteuid() != 0 {
		return nil
	}
	return errors.Join(s.dir.Chown(0, 0), s.dir.Chmod(Mode))
}

func describeType(mode fs.FileMode) string {
	switch {
	case mode&fs.ModeSymlink != 0:
		return "a link"
	case mode.IsRegular():
		return "a file"
	}
	return "a special file"
}

// Path returns the path of a name in the stage. For root, the path goes through the open file
// descriptor, so it remains correct even if the stage is renamed or replaced.
func (s *Stage) Path(name string) string {
	if os.Geteuid() != 0 {
		return filepath.Join(s.path, name)
	}
	return filepath.Join(s.descriptor(), name)
}

func (s *Stage) descriptor() string { return fmt.Sprintf("/proc/self/fd/%d", s.dir.Fd()) }

// Explain rewrites the file descriptor paths in an error message to the stage's real path.
func (s *Stage) Explain(err error) error {
	if err == nil || !strings.Contains(err.Error(), s.descriptor()) {
		return err
	}
	return &rewordedError{err, strings.ReplaceAll(err.Error(), s.descriptor(), s.path)}
}

type rewordedError struct {
	error
	text string
}

func (r *rewordedError) Error() string { return r.text }
func (r *rewordedError) Unwrap() error { return r.error }

func (s *Stage) empty() error {
	left, err := os.ReadDir(s.Path("."))
	for _, e := range left {
		err = errors.Join(err, os.RemoveAll(s.Path(e.Name())))
	}
	return s.Explain(err)
}

// Flatten moves the entries of a subdirectory up into the stage, and removes the subdirectory.
func (s *Stage) Flatten(name string) error {
	all, err := os.ReadDir(s.Path(name))
	for _, e := range all {
		err = errors.Join(err, os.Rename(s.Path(filepath.Join(name, e.Name())), s.Path(e.Name())))
	}
	return s.Explain(errors.Join(err, os.Remove(s.Path(name)), s.dir.Sync()))
}

// Chown gives the stage and its contents to the owner. The stage itself comes last, because from
// then on the owner can modify its contents.
func (s *Stage) Chown() error {
	to := s.parent.Owner
	if to == nil {
		return nil
	}
	var all []string
	err := filepath.WalkDir(s.descriptor()+"/.", func(path string, _ fs.DirEntry, err error) error {
		all = append(all, path)
		return err
	})
	for _, path := range slices.Backward(all) {
		err = errors.Join(err, os.Lchown(path, to.UID, to.GID))
	}
	return s.Explain(err)
}

// Rename durably renames the stage within its parent directory.
func (s *Stage) Rename(name string) error {
	if err := s.parent.Root.Rename(s.name, name); err != nil {
		return &os.LinkError{Op: "rename", Old: s.path, New: filepath.Join(filepath.Dir(s.path), name), Err: errors.Unwrap(err)}
	}
	s.name = name
	return s.parent.Sync(".")
}

// MoveUp durably moves the stage's files into its parent directory. If root owns the parent, as it
// does on a new file system, MoveUp gives the parent to the owner too.
func (s *Stage) MoveUp() error {
	if s.parent.Owner != nil {
		if err := s.parent.chownIfRootOwned("."); err != nil {
			return err
		}
	}
	files, err := os.ReadDir(s.Path("."))
	for _, file := range files {
		err = errors.Join(err, s.parent.Root.Rename(filepath.Join(s.name, file.Name()), file.Name()))
	}
	return s.Explain(errors.Join(err, s.parent.Root.Remove(s.name), s.parent.Sync(".")))
}

// Remove removes and closes the stage. It also removes the parent directories that were created for
// it, if they are empty.
func (s *Stage) Remove() error {
	err := errors.Join(s.empty(), s.parent.Root.Remove(s.name))
	s.Close()
	s.removeParents()
	return err
}

func (s *Stage) removeParents() {
	for _, dir := range s.created {
		if within(filepath.Dir(dir), func(d Dir) error { return d.Remove(filepath.Base(dir)) }) != nil {
			return // the directory is no longer empty
		}
	}
}

// Close releases the stage without removing its contents.
func (s *Stage) Close() {
	if s.dir != nil {
		s.dir.Close()
	}
	if s.parent.Root != nil {
		s.parent.Close()
	}
}
