package main

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

// memberOwnedBy creates a member's data directory below top, and gives it to user.
func memberOwnedBy(t testing.TB, top, name string, user int) (data string) {
	t.Helper()
	data = filepath.Join(top, name)
	empty := filepath.Join(t.TempDir(), "db")
	file := testkit.Value(store.Open(empty, store.Options{}))(t)
	testkit.Must(t, file.Close())
	if _, errs, status := runInProcess("snapshot", "restore", "--skip-hash-check", empty, "--data-dir", data); status != 0 {
		t.Fatal(errs)
	}
	chownAll(t, data, user)
	return data
}

func TestRootRewritesDatabaseAsItsOwner(t *testing.T) {
	testkit.RequireRoot(t)
	const user = 12345
	top := t.TempDir()
	data, precious := memberOwnedBy(t, top, "data", user), memberOwnedBy(t, top, "precious", 0)
	for _, verb := range [][]string{{"defrag"}, {"migrate", "--target-version=3.6"}} {
		wantExit(t, command(t, nil, append(verb, "--data-dir="+data)...), 0)
		if others := testkit.NotOwnedBy(t, data, user); len(others) > 0 {
			t.Errorf("the user does not own %q", others)
		}
	}
	// The user replaces the database with a symlink to the database of root's own member.
	theirs := filepath.Join(precious, "member", "snap", "db")
	before := testkit.Value(os.ReadFile(theirs))(t)
	db := filepath.Join(data, "member", "snap", "db")
	testkit.Must(t, errors.Join(os.Remove(db), os.Symlink(theirs, db), os.Lchown(db, user, user)))
	for _, verb := range [][]string{{"defrag"}, {"migrate", "--target-version=3.6"}} {
		status, output := runToExit(t, nil, append(verb, "--data-dir="+data)...)
		if status == 0 || !strings.Contains(output, "permission denied") {
			t.Errorf("%s: status %d, %s", verb[0], status, output)
		}
	}
	if after, err := os.ReadFile(theirs); err != nil || string(after) != string(before) {
		t.Errorf("root's database has changed, %v", err)
	}
}

// A container runs kvd as root, with a volume that belongs to another user.
func TestRootRewritesOwnDatabaseInDirectoryOfAnotherUser(t *testing.T) {
	testkit.RequireRoot(t)
	data := memberOwnedBy(t, t.TempDir(), "data", 0)
	testkit.Must(t, os.Chown(data, 12345, 12345))
	for _, verb := range [][]string{{"defrag"}, {"migrate", "--target-version=3.6"}} {
		wantExit(t, command(t, nil, append(verb, "--data-dir="+data)...), 0)
	}
}
