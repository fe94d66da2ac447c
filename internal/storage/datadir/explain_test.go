package datadir

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"kvd/internal/testkit"
)

func TestPermissionErrorNamesNearestDirectoryOfAnotherUser(t *testing.T) {
	testkit.RequireRoot(t)
	own := t.TempDir()
	foreign := testkit.MkdirAs(t, runner, own, "data")
	for _, c := range []struct{ path, named string }{
		{foreign, foreign},
		{filepath.Join(foreign, "member", "wal"), foreign},
		{filepath.Join(own, "member", "wal"), ""},
	} {
		err := Explain(&os.PathError{Op: "mkdir", Path: c.path, Err: syscall.EACCES})
		_, remedy, _ := strings.Cut(err.Error(), ", but ")
		if named, _, _ := strings.Cut(remedy, " belongs to "); named != c.named || !errors.Is(err, os.ErrPermission) {
			t.Errorf("the error is %q, want a permission error that names the owner of %q", err, c.named)
		}
	}
}
