package testkit

import (
	"os"
	"path/filepath"
	"testing"
)

// RequireRoot skips a test that works as another user, or with that user's files.
func RequireRoot(t testing.TB) {
	t.Helper()
	if os.Geteuid() != 0 {
		t.Skip("it takes root, to work as another user or with that user's files")
	}
}

// MkdirAs makes a directory that belongs to a user, and returns its path.
func MkdirAs(t testing.TB, user int, path ...string) string {
	t.Helper()
	dir := filepath.Join(path...)
	Must(t, os.Mkdir(dir, 0o700))
	Must(t, os.Chown(dir, user, user))
	return dir
}

// SymlinkAs makes a link that belongs to a user, and returns its path.
func SymlinkAs(t testing.TB, user int, to string, path ...string) string {
	t.Helper()
	link := filepath.Join(path...)
	Must(t, os.Symlink(to, link))
	Must(t, os.Lchown(link, user, user))
	return link
}
