package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"kvd/internal/base/atomicfile"
)

// Owner is a user ID and a group ID.
type Owner = atomicfile.Owner

func uidOf(info fs.FileInfo) int { return atomicfile.OwnerOf(info).UID }

// FindOwner sets d.Owner from the directory's current owner.
func (d *Dir) FindOwner() error {
	info, err := d.Root.Stat(".")
	d.Owner = nil
	if err == nil && os.Geteuid() == 0 && uidOf(info) != 0 {
		d.Owner = new(atomicfile.OwnerOf(info))
	}
	return err
}

// OwnerOf returns the Dir.Owner of a directory or, if it does not exist, of its nearest existing
// parent.
func OwnerOf(path string) (owner *Owner, err error) {
	for path = filepath.Clean(path); ; path = filepath.Dir(path) {
		err = within(path, func(d Dir) error { owner = d.Owner; return nil })
		if !errors.Is(err, fs.ErrNotExist) || path == filepath.Dir(path) {
			return owner, err
		}
	}
}

// chown changes the owner of an open file. It does nothing if to is nil.
func chown(file *os.File, to *Owner) error {
	if to == nil {
		return nil
	}
	return file.Chown(to.UID, to.GID)
}

// ChownAll gives the root-owned files and directories at and below name to d.Owner. It skips
// symbolic links, special files and files with several hard links, because the owner could have
// planted them to gain access to other files.
func (d Dir) ChownAll(name string) error {
	if d.Owner == nil {
		return nil
	}
	return fs.WalkDir(d.Root.FS(), name, func(name string, entry fs.DirEntry, err error) error {
		if err == nil && (entry.IsDir() || entry.Type().IsRegular()) {
			err = d.chownIfRootOwned(name)
		}
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		return err
	})
}

func (d Dir) chownIfRootOwned(name string) error {
	f, err := d.Root.OpenFile(name, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return err
	}
	stat := info.Sys().(*syscall.Stat_t)
	isSafe := info.IsDir() || info.Mode().IsRegular() && stat.Nlink == 1
	if stat.Uid != 0 || !isSafe {
		return nil
	}
	return chown(f, d.Owner)
}

// DropPrivileges permanently switches the process from root to the user that owns a member's files.
// Nothing that this user has planted in the directory can then cause a change that the user could
// not make directly. DropPrivileges changes the working directory, and returns the path by which
// the data directory is reachable afterward.
//
// The process remains root if root owns the member directory inside another user's data directory,
// as happens when a container writes to a volume. In that case inMember is true and the working
// directory is the member directory. Reaching it by its path would be unsafe, because the other
// user could put a different directory there.
func DropPrivileges(dataDir string) (path string, inMember bool, err error) {
	if os.Geteuid() != 0 {
		return dataDir, false, nil
	}
	member := filepath.Join(dataDir, "member")
	for _, dir := range []string{dataDir, member, filepath.Join(member, "snap")} {
		var owner *Owner
		switch err := within(dir, func(d Dir) error { owner = d.Owner; return nil }); {
		case errors.Is(err, fs.ErrNotExist): // the caller will report that there is no member
			return dataDir, false, nil
		case err != nil:
			return "", false, err
		case owner == nil:
			continue
		}
		if path, err = filepath.Abs(dataDir); err == nil && dir == dataDir && within(member, chdirIfRootOwned) == nil {
			return path, true, nil
		}
		path, err = setUser(*owner, dataDir)
		return path, false, err
	}
	return dataDir, false, nil
}

// chdirIfRootOwned changes into the member directory if root owns it and its snap directory.
// Otherwise it returns an error.
func chdirIfRootOwned(member Dir) error {
	for _, name := range []string{".", "snap"} {
		if info, err := member.Root.Lstat(name); err != nil || uidOf(info) != 0 {
			return fs.ErrPermission
		}
	}
	dir, err := member.Root.Open(".")
	if err != nil {
		return err
	}
	defer dir.Close()
	return dir.Chdir()
}

// setUser switches to the given user. It changes into the data directory first, because that user
// may be unable to reach the directory by its path.
func setUser(to Owner, dataDir string) (path string, err error) {
	if err := os.Chdir(dataDir); err != nil {
		return "", err
	}
	if err = syscall.Setgroups(nil); err == nil {
		err = syscall.Setresgid(to.GID, to.GID, to.GID)
	}
	if err == nil {
		err = syscall.Setresuid(to.UID, to.UID, to.UID)
	}
	if err != nil {
		return "", fmt.Errorf("%s belongs to user %d, and root cannot switch to that user here: %w; "+
			"run the command as that user", dataDir, to.UID, err)
	}
	if _, err := os.Stat(dataDir); err == nil && filepath.IsAbs(dataDir) {
		return dataDir, nil
	}
	return ".", nil
}
