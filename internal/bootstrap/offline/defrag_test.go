package offline

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"kvd/internal/testkit"
)

// Root runs the defragmentation, but the member runs as another user.
func TestDefragKeepsDatabaseOwner(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("only root can give files away")
	}
	dir := newUsedMember(t)
	at := options(dir)
	path := at.Paths().Database
	testkit.Must(t, os.Chown(path, 12345, 12346))
	testkit.Value(Defrag(t.Context(), at, Options{}))(t)
	info := testkit.Value(os.Stat(path))(t)
	if s := info.Sys().(*syscall.Stat_t); s.Uid != 12345 || s.Gid != 12346 {
		t.Errorf("%s belongs to %d:%d", filepath.Base(path), s.Uid, s.Gid)
	}
}
