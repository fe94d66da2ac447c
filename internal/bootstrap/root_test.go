package bootstrap

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/base/atomicfile"
	"kvd/internal/storage/datadir"
	"kvd/internal/testkit"
)

// runner is the user that a member runs as in these tests.
const runner = 12345

// wantOwner checks that a file's owner and group are both user.
func wantOwner(t testing.TB, path string, user int) {
	t.Helper()
	info := testkit.Value(os.Lstat(path))(t)
	if at := atomicfile.OwnerOf(info); at.UID != user || at.GID != user {
		t.Errorf("%s belongs to %d:%d, want %d", path, at.UID, at.GID, user)
	}
}

func TestRejoinWritesToNoFileBehindALink(t *testing.T) {
	testkit.RequireRoot(t)
	top := t.TempDir()
	data, victim := testkit.MkdirAs(t, runner, top, "data"), filepath.Join(top, "victim")
	testkit.Must(t, os.WriteFile(victim, []byte("precious"), 0o600))
	testkit.SymlinkAs(t, runner, victim, data, RejoinFile)
	testkit.Must(t, (&Rejoin{Name: "n1"}).Write(data))
	if text, err := os.ReadFile(victim); err != nil || string(text) != "precious" {
		t.Errorf("the file elsewhere holds %q, %v", text, err)
	}
	wantOwner(t, victim, 0)
	wantOwner(t, filepath.Join(data, RejoinFile), runner)
	if r, err := ReadRejoin(data); err != nil || r.Name != "n1" {
		t.Errorf("read %+v, %v", r, err)
	}
}

func TestRejoinMovesNoDirectoryBehindALink(t *testing.T) {
	testkit.RequireRoot(t)
	top := t.TempDir()
	o := singleMember(testkit.MkdirAs(t, runner, top, "data"))
	precious := testkit.MkdirAs(t, 0, top, "precious")
	o.WALDir = testkit.SymlinkAs(t, runner, precious, o.DataDir, "log")
	if _, err := Inspect(o); err == nil || !strings.Contains(err.Error(), o.WALDir+" is a link to "+precious) {
		t.Errorf("error %v", err)
	}
	// A symlink that the administrator created for a separate disk is followed and kept.
	disk := testkit.MkdirAs(t, 0, top, "disk")
	log := testkit.MkdirAs(t, runner, disk, "log")
	testkit.MkdirAs(t, runner, log, "of a log")
	o.WALDir = testkit.SymlinkAs(t, 0, log, top, "log")
	r := testkit.Value(Inspect(o))(t)
	defer r.Release()
	aside := testkit.Value(r.SetAside(".bad"))(t)
	if len(aside) != 1 || aside[0] != log+".bad" {
		t.Errorf("set aside: %v", aside)
	}
	testkit.Must(t, datadir.RemoveAll(aside[0]))
	if left, _ := os.ReadDir(disk); len(left) != 1 {
		t.Errorf("left: %v", left)
	}
	wantOwner(t, log, runner) // That user could not have created the directory.
}

func TestScratchDirectoryDoesNotOccupyTheDataDirectory(t *testing.T) {
	dir := t.TempDir()
	defer testkit.Value(datadir.NewScratch(dir))(t).Close()
	testkit.Must(t, (&Options{DataDir: dir}).Paths().checkEmpty(false))
}
