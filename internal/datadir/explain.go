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

// Explain adds to an error of the file system what the operator can do. Other
// errors, and nil, stay as they are.
func Explain(err error) error {
	is := func(numbers ...syscall.Errno) bool {
		return slices.ContainsFunc(numbers, func(n syscall.Errno) bool { return errors.Is(err, n) })
	}
	switch {
	case is(syscall.ENOSPC, syscall.EDQUOT):
		return fmt.Errorf("%w; the disk is full, or a quota is: make space and start again, nothing that was acknowledged is lost", err)
	case is(syscall.EROFS):
		return fmt.Errorf("%w; the file system is mounted read-only, or protected by the unit (ReadWritePaths=)", err)
	case is(syscall.EACCES, syscall.EPERM):
		return fmt.Errorf("%w; it must belong to the user that kvd runs as (user ID %d)%s", err, os.Geteuid(), describeOwner(err))
	case is(syscall.ELOOP):
		return fmt.Errorf("%w; it is a link where kvd makes none: look who has left it there, and remove it", err)
	case is(syscall.EBUSY):
		return fmt.Errorf("%w; a mount point cannot be replaced: name a directory below it", err)
	case is(syscall.EIO):
		return fmt.Errorf("%w; the disk failed, the kernel's log says more: nothing is retried, as what the disk holds is not known", err)
	}
	return err
}

// describeOwner names the owner of what an error is about, or of what that is in, if it is
// another user.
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
		return fmt.Sprintf(", and %s belongs to %s; chown changes that", path, owner)
	}
}
