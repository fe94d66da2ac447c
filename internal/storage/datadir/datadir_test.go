package datadir

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// runner is the user that a member runs as in these tests.
const runner = 12345

func TestRootFollowsNoLinkToAnotherUsersDirectory(t *testing.T) {
	testkit.RequireRoot(t)
	top := t.TempDir()
	his, precious := testkit.MkdirAs(t, runner, top, "his"), testkit.MkdirAs(t, 0, top, "precious")
	disk := testkit.MkdirAs(t, runner, top, "disk")
	testkit.Must(t, os.Mkdir(filepath.Join(disk, "below"), 0o700))
	for _, c := range []struct {
		name, path string
		followed   bool
	}{
		{"the administrator's, to the service's disk", testkit.SymlinkAs(t, 0, disk, top, "a"), true},
		{"the administrator's, to root's directory", testkit.SymlinkAs(t, 0, "precious", top, "b"), true},
		{"the service's, to its own disk", testkit.SymlinkAs(t, runner, "../disk", his, "c"), true},
		{"the administrator's in the service's directory, to its disk", testkit.SymlinkAs(t, 0, disk, his, "d"), true},
		{"the service's, to root's directory", testkit.SymlinkAs(t, runner, precious, his, "e"), false},
		{"one that root seems to have made in the service's directory", testkit.SymlinkAs(t, 0, "../precious", his, "f"), false},
		{"the service's in root's directory", testkit.SymlinkAs(t, runner, "precious", top, "g"), false},
		{"on the way, not at its end", filepath.Join(testkit.SymlinkAs(t, runner, top, his, "h"), "precious"), false},
		{"a chain", testkit.SymlinkAs(t, 0, filepath.Join(his, "e"), top, "i"), false},
	} {
		place, err := Open(c.path)
		switch {
		case err == nil:
			place.Close()
			if !c.followed {
				t.Errorf("%s: followed", c.name)
			}
		case c.followed:
			t.Errorf("%s: %v", c.name, err)
		case !strings.Contains(err.Error(), "is a link to") || !strings.Contains(err.Error(), "remove the link"):
			t.Errorf("%s: the refusal is %v", c.name, err)
		}
	}
	testkit.SymlinkAs(t, 0, "round", top, "round")
	if _, err := Open(filepath.Join(top, "round")); err == nil || !strings.Contains(err.Error(), "too many levels") {
		t.Errorf("a link to itself: %v", err)
	}
}

func TestAcquireDoesNotFollowSymlink(t *testing.T) {
	dir := t.TempDir()
	victim := filepath.Join(t.TempDir(), "made")
	testkit.Must(t, os.Symlink(victim, filepath.Join(dir, "lock")))
	if _, err := Acquire(dir); err == nil || !strings.Contains(Explain(err).Error(), "is a symbolic link that kvd did not create") {
		t.Errorf("error %v", err)
	}
	if _, err := os.Lstat(victim); err == nil {
		t.Error("a file is made elsewhere")
	}
}

func TestFilesWrittenByRootBelongToDirectoryOwner(t *testing.T) {
	testkit.RequireRoot(t)
	top := t.TempDir()
	path := testkit.MkdirAs(t, runner, top, "data")
	d := testkit.Value(Open(path))(t)
	defer d.Close()
	testkit.Must(t, d.Write("a/b/file", nil))
	testkit.Must(t, os.WriteFile(filepath.Join(path, "a", "roots"), nil, 0o600))
	testkit.Must(t, os.WriteFile(filepath.Join(top, "outside"), nil, 0o600))
	testkit.Must(t, os.Link(filepath.Join(top, "outside"), filepath.Join(path, "a", "second name")))
	testkit.Must(t, d.ChownAll("a"))
	for name, want := range map[string]int{"a/b": runner, "a/b/file": runner, "a/roots": runner, "a/second name": 0} {
		if got := uidOf(testkit.Value(d.Root.Lstat(name))(t)); got != want {
			t.Errorf("%s belongs to %d, want %d", name, got, want)
		}
	}
}

func TestDanglingLinkIsNotAnEmptyDirectory(t *testing.T) {
	root := t.TempDir()
	testkit.Must(t, errors.Join(os.Symlink("gone", root+"/member"), os.Symlink("gone", root+"/dangling"), os.Symlink(t.TempDir(), root+"/intact")))
	for dir, dangles := range map[string]bool{"": true, "dangling": true, "dangling/data": true, "intact": false, "intact/data": false, "new/data": false} {
		if _, err := Identify(filepath.Join(root, dir)); (err != nil) != dangles {
			t.Errorf("%q: got %v", dir, err)
		}
	}
}
