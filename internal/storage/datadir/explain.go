package datadir

import (
	"errors"
	"fmt"
	"os"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"syscall"
)

// Explain adds a remedy for the operator to a file system error. It returns other errors, and nil,
// unchanged.
func Explain(err error) error {
	is := func(numbers ...syscall.Errno) bool {
		return slices.ContainsFunc(numbers, func(n syscall.Errno) bool { return errors.Is(err, n) })
	}
	switch {
	case is(syscall.ENOSPC, syscall.EDQUOT):
		return fmt.Errorf("%w; the disk is full or a disk quota is exceeded: free some space and start again; "+
			"no acknowledged write is lost", err)
	case is(syscall.EROFS):
		return fmt.Errorf("%w; the file system is mounted read-only, or the systemd unit does not allow writes to it "+
			"(ReadWritePaths=)", err)
	case is(syscall.EACCES, syscall.EPERM):
		return fmt.Errorf("%w; the path must be owned by the user that kvd runs as (user ID %d)%s", err, os.Geteuid(), describeOwner(err))
	case is(syscall.ELOOP):
		return fmt.Errorf("%w; the path is a symbolic link that kvd did not create: find out where it came from, and remove it", err)
	case is(syscall.EBUSY):
		return fmt.Errorf("%w; a mount point cannot be replaced: specify a directory below it", err)
	case is(syscall.EIO):
		return fmt.Errorf("%w; the disk failed (see the kernel log); "+
			"kvd does not retry, because the state of the data on disk is unknown", err)
	}
	return err
}

// describeOwner returns a message fragment that names the owner of the path in err, or of its
// nearest accessible parent. It returns "" if the current user is the owner.
func describeOwner(err error) string {
	var at *os.PathError
	if !errors.As(err, &at) {
		return ""
	}
	for path := at.Path; ; path = filepath.Dir(path) {
		info, err := os.Lstat(path)
		if err != nil && path != filepath.Dir(path) {
			continue
		}
		if err != nil || uidOf(info) == os.Geteuid() {
			return ""
		}
		owner := "user ID " + strconv.Itoa(uidOf(info))
		if known, err := user.LookupId(strconv.Itoa(uidOf(info))); err == nil {
			owner = known.Username
		}
		return fmt.Sprintf(", but %s belongs to %s; change the owner with chown", path, owner)
	}
}
