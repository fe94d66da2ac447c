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

	"golang.org/x/sys/unix"
)

// maxLinks is the maximum number of symbolic links to follow, as in Linux.
const maxLinks = 40

// Target is the file that a name resolves to.
type Target struct {
	Path   string      // after following all symbolic links
	Old    fs.FileInfo // the regular file that would be replaced, or nil
	Stream bool        // the target is written directly instead of being replaced
}

// Find resolves a name to its target, which need not exist.
func Find(name string) (Target, error) {
	path := name
	for range maxLinks {
		if IsStdout(path) {
			return Target{Path: path, Stream: true}, nil
		}
		dir, base := filepath.Split(path)
		resolved, err := filepath.EvalSymlinks(dir + ".")
		if err != nil {
			return Target{Path: path}, nil // creating the file will report the error
		}
		if strings.HasPrefix(resolved, "/proc/") { // a file descriptor, regardless of what it refers to
			return Target{Path: filepath.Join(resolved, base), Stream: true}, nil
		}
		if path != name { // a link's target may contain ".."
			path = filepath.Join(resolved, base)
		}
		info, err := os.Lstat(path)
		switch {
		case err != nil:
			return Target{Path: path}, nil
		case info.IsDir():
			return Target{}, errors.New("it is a directory: specify a file in it")
		case info.Mode().IsRegular():
			return Target{Path: path, Old: info}, nil
		case info.Mode()&fs.ModeNamedPipe != 0 && isPlanted(wholeFS{}, path, info):
			return Target{}, fmt.Errorf("it is a named pipe that another user (%d) created in a shared directory: "+
				"choose another name", OwnerOf(info).UID)
		case info.Mode()&fs.ModeSymlink == 0:
			return Target{Path: path, Stream: true}, nil
		}
		if path, err = follow(path, info); err != nil {
			return Target{}, err
		}
	}
	return Target{}, syscall.ELOOP
}

// follow reads a symbolic link that the current user or root owns, and rejects any other. Another
// user's link could trick root into overwriting an arbitrary file, for example when it saves a
// snapshot to /tmp or to the service's directory.
func follow(link string, info fs.FileInfo) (string, error) {
	to, err := os.Readlink(link)
	if err != nil {
		return "", err
	}
	// Links in /dev belong to the system, even if a container does not show root as their owner.
	dir, _ := filepath.Split(link)
	if owner := OwnerOf(info).UID; owner != 0 && owner != os.Geteuid() && dir != "/dev/" {
		return "", fmt.Errorf("it is a link to %q that another user (%d) created: "+
			"if you mean that file, specify it directly", to, owner)
	}
	if filepath.IsAbs(to) {
		return to, nil
	}
	return dir + to, nil // not cleaned, because dir may be a symbolic link too
}

// IsStdout reports whether path refers to this process's standard output.
func IsStdout(path string) bool {
	return slices.Contains([]string{"/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"}, filepath.Clean(path))
}

// KeepAccess gives the file at temp the owner, mode and ACL of the file at path, if there is one.
// It is for callers that rename temp to path themselves. Both must be in the same directory.
func KeepAccess(temp, path string) error {
	old := predecessor(wholeFS{}, path)
	if old == nil {
		return nil
	}
	file, err := os.OpenFile(temp, os.O_RDONLY|syscall.O_NOFOLLOW, 0)
	if err != nil {
		return err
	}
	defer file.Close()
	return keepAccess(file, old, false)
}

// predecessor returns the regular file whose owner and mode a replacement keeps, or nil.
func predecessor(dir directory, name string) fs.FileInfo {
	old, err := dir.Lstat(name)
	if err != nil || !old.Mode().IsRegular() || isPlanted(dir, name, old) {
		return nil
	}
	return old
}

// isPlanted reports whether a file may be another user's in a directory such as /tmp, where any user can
// create a file in order to receive what root saves under that name.
func isPlanted(dir directory, name string, file fs.FileInfo) bool {
	parentName, _ := filepath.Split(name)
	parent, err := dir.Lstat(parentName + ".")
	if err != nil {
		return true
	}
	shared := parent.Mode()&(fs.ModeSticky|0o002) != 0
	owner := OwnerOf(file).UID
	return shared && owner != os.Geteuid() && owner != OwnerOf(parent).UID
}

// aclAttribute is the extended attribute that holds a file's POSIX ACL.
const aclAttribute = "system.posix_acl_access"

// keepAccess gives file the owner, mode and ACL of old, which is in the same directory. Only root can
// give a file away, so any other user keeps at most the group. A group that cannot be kept does not
// pass its permissions on to the writer's group.
func keepAccess(file *os.File, old fs.FileInfo, private bool) error {
	fresh, err := file.Stat()
	if err != nil {
		return err
	}
	mode := old.Mode().Perm()
	if private {
		mode &^= 0o007
	}
	owner := OwnerOf(old)
	keptGroup := owner == OwnerOf(fresh) || file.Chown(owner.UID, owner.GID) == nil || file.Chown(-1, owner.GID) == nil
	if !keptGroup {
		mode &^= 0o070
	}
	dir, _ := filepath.Split(file.Name())
	acl := make([]byte, 4<<10)
	size, err := unix.Lgetxattr(dir+old.Name(), aclAttribute, acl)
	hasACL := err == nil
	if hasACL {
		if err := unix.Fsetxattr(int(file.Fd()), aclAttribute, acl[:size], 0); err != nil {
			return fmt.Errorf("copy the ACL of %s: %w", dir+old.Name(), err)
		}
	}
	if !hasACL && mode == fresh.Mode().Perm() {
		return nil // Some file systems reject every change of the mode.
	}
	return file.Chmod(mode)
}
