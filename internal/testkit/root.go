package testkit

import (
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"testing"
)

// RequireRoot skips the test unless it runs as root.
func RequireRoot(t testing.TB) {
	t.Helper()
	if os.Geteuid() != 0 {
		t.Skip("requires root to act as another user or to access that user's files")
	}
}

// MkdirAs creates a directory owned by user and returns its path.
func MkdirAs(t testing.TB, user int, path ...string) string {
	t.Helper()
	dir := filepath.Join(path...)
	Must(t, os.Mkdir(dir, 0o700))
	Must(t, os.Chown(dir, user, user))
	return dir
}

// SymlinkAs creates a symbolic link owned by user and returns its path.
func SymlinkAs(t testing.TB, user int, to string, path ...string) string {
	t.Helper()
	link := filepath.Join(path...)
	Must(t, os.Symlink(to, link))
	Must(t, os.Lchown(link, user, user))
	return link
}

// NotOwnedBy returns the names of the files below dir that belong to a user other than uid.
func NotOwnedBy(t *testing.T, dir string, uid int) (others []string) {
	t.Helper()
	Must(t, filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		Must(t, err)
		info, err := entry.Info()
		if err == nil && int(info.Sys().(*syscall.Stat_t).Uid) != uid {
			others = append(others, filepath.Base(path))
		}
		return err
	}))
	return others
}
