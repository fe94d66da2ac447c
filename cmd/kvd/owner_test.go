package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"kvd/internal/store"
)

// given makes a member's data directory that belongs to the user of the service, below
// one that he cannot enter by its name.
func given(t testing.TB, top, name string, user int) (data string) {
	t.Helper()
	data = filepath.Join(top, name)
	empty := filepath.Join(t.TempDir(), "db")
	file, err := store.Open(empty, store.Options{})
	must(t, err)
	must(t, file.Close())
	if _, errs, status := verbs("snapshot", "restore", "--skip-hash-check", empty, "--data-dir", data); status != 0 {
		t.Fatal(errs)
	}
	must(t, filepath.WalkDir(data, func(path string, _ os.DirEntry, err error) error {
		return errors.Join(err, os.Lchown(path, user, user))
	}))
	return data
}

func TestRootRewritesADatabaseWithItsOwnersRights(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("only root has something to lose")
	}
	const user = 12345
	top := t.TempDir()
	data, precious := given(t, top, "data", user), given(t, top, "precious", 0)
	for _, verb := range [][]string{{"defrag"}, {"migrate", "--target-version=3.6"}} {
		if status, said := outcome(t, nil, append(verb, "--data-dir="+data)...); status != 0 {
			t.Errorf("%s: status %d, %s", verb[0], status, said)
		}
		must(t, filepath.WalkDir(data, func(path string, d os.DirEntry, err error) error {
			must(t, err)
			info, err := d.Info()
			must(t, err)
			if at := info.Sys().(*syscall.Stat_t).Uid; at != user {
				t.Errorf("%s: %s belongs to %d", verb[0], path, at)
			}
			return nil
		}))
	}
	// The user puts a link to root's own member in the place of the database.
	theirs := filepath.Join(precious, "member", "snap", "db")
	before, err := os.ReadFile(theirs)
	must(t, err)
	db := filepath.Join(data, "member", "snap", "db")
	must(t, errors.Join(os.Remove(db), os.Symlink(theirs, db), os.Lchown(db, user, user)))
	for _, verb := range [][]string{{"defrag"}, {"migrate", "--target-version=3.6"}} {
		status, said := outcome(t, nil, append(verb, "--data-dir="+data)...)
		if status == 0 || !strings.Contains(said, "permission denied") {
			t.Errorf("%s: status %d, %s", verb[0], status, said)
		}
	}
	if after, err := os.ReadFile(theirs); err != nil || string(after) != string(before) {
		t.Errorf("root's database has changed, %v", err)
	}
}

// A container runs kvd as root, with a directory of a user's as its volume.
func TestRootRewritesItsOwnDatabaseInADirectoryOfAnother(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("only root works in the directories of others")
	}
	data := given(t, t.TempDir(), "data", 0)
	must(t, os.Chown(data, 12345, 12345))
	for _, verb := range [][]string{{"defrag"}, {"migrate", "--target-version=3.6"}} {
		if status, said := outcome(t, nil, append(verb, "--data-dir="+data)...); status != 0 {
			t.Errorf("%s: status %d, %s", verb[0], status, said)
		}
	}
}

// systemd gives the service the state directory of its unit, with all that is in it, when it starts. The
// service could not read an invitation that was root's, and nobody could join by it.
func TestInvitationsAreTheServicesWhereRootHasMadeTheDataDirectory(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("only root sets a host up for another user")
	}
	const user = 12345
	dir := t.TempDir()
	data := filepath.Join(dir, "data")
	must(t, os.WriteFile(filepath.Join(dir, "systemctl"), fmt.Appendf(nil, "#!/bin/sh\nchown -R %d:%[1]d '%s'\n", user, data), 0o755))
	t.Setenv("PATH", dir+":"+os.Getenv("PATH"))
	file := filepath.Join(dir, "kvd.toml")
	must(t, os.WriteFile(file, fmt.Appendf(nil, "data-dir = %q\nlocal-socket = %q\n", data, filepath.Join(dir, "s")), 0o600))
	s, err := inspect(newTool(io.Discard, io.Discard), &clusterOptions{name: "one", address: "127.0.0.1", peerPort: 1, configFile: file})
	defer s.data.close()
	must(t, err)
	must(t, creation{s}.install(t.Context(), true))
	_, err = s.data.createToken([]string{s.options.peerAddress()}, 2)
	must(t, err)
	must(t, filepath.WalkDir(data, func(path string, d os.DirEntry, err error) error {
		must(t, err)
		info, err := d.Info()
		must(t, err)
		if at := info.Sys().(*syscall.Stat_t).Uid; at != user {
			t.Errorf("%s belongs to %d", path, at)
		}
		return nil
	}))
}
