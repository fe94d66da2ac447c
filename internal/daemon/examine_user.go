package daemon

import (
	"fmt"
	"os"
	"os/user"
	"path/filepath"
	"runtime"
	"strconv"

	"golang.org/x/sys/unix"

	"kvd/internal/config"
)

// serviceUser is whom the packaged units run kvd as.
const serviceUser = "kvd"

// warnOfUser adds what root may do and the service's user may not, where the file is
// one of a packaged unit. The unit may say otherwise, so these are warnings.
func warnOfUser(c *config.Config) {
	if os.Geteuid() != 0 || filepath.Dir(c.File) != filepath.Dir(config.DefaultFile) {
		return
	}
	u, err := user.Lookup(serviceUser)
	if err != nil {
		return // nothing is installed here
	}
	var found config.Faults
	theirs := *c
	if err := runAsUser(u, func() { found = examine(&theirs, false) }); err != nil {
		c.Warnings = append(c.Warnings, fmt.Sprintf("cannot tell what the user %s may read: %v", u.Username, err))
	}
	for _, f := range found {
		c.Warnings = append(c.Warnings, fmt.Sprintf("to the user %s, whom the packaged service runs as: %v", u.Username, f))
	}
}

// runAsUser calls f with the rights of a user on files. Only root can.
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
		runtime.LockOSThread() // and never unlock it: the thread ends here, with its rights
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
