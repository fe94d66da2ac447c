package daemon

import (
	"fmt"
	"os"
	"os/user"
	"runtime"
	"strconv"

	"golang.org/x/sys/unix"

	"kvd/internal/config"
)

// WarnAboutPermissions repeats Validate with the file permissions of a service's user, and adds the problems
// to c.Warnings. They are only warnings, because the unit may grant further groups or capabilities.
// It does nothing unless it runs as root and the user exists.
func WarnAboutPermissions(c *config.Config, name string) {
	u, err := user.Lookup(name)
	if err != nil || os.Geteuid() != 0 {
		return
	}
	var found config.Errors
	theirs := *c
	if err := runAsUser(u, func() { found = validate(&theirs, false) }); err != nil {
		c.Warnings = append(c.Warnings, fmt.Sprintf("cannot check what the user %s can read: %v", u.Username, err))
	}
	for _, f := range found {
		c.Warnings = append(c.Warnings, fmt.Sprintf("for the user %s, which the service runs as: %v", u.Username, f))
	}
}

// runAsUser calls f with the file system permissions of a user. It requires root.
func runAsUser(u *user.User, f func()) error {
	uid, err := strconv.Atoi(u.Uid)
	if err != nil {
		return err
	}
	gid, err := strconv.Atoi(u.Gid)
	if err != nil {
		return err
	}
	texts, err := u.GroupIds()
	if err != nil {
		return err
	}
	var groups []int
	for _, text := range texts {
		if id, err := strconv.Atoi(text); err == nil {
			groups = append(groups, id)
		}
	}
	done := make(chan error, 1)
	go func() {
		runtime.LockOSThread() // Never unlock the thread, so that it exits along with its changed credentials.
		err := unix.Setgroups(groups)
		if err == nil {
			_, err = unix.SetfsgidRetGid(gid)
		}
		if err == nil {
			_, err = unix.SetfsuidRetUid(uid)
		}
		if err == nil {
			f()
		}
		done <- err
	}()
	return <-done
}
