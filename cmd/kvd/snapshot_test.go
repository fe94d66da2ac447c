package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"kvd/internal/bootstrap"
	"kvd/internal/bootstrap/offline"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

func emptyDatabase(t *testing.T) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "db")
	file := testkit.Value(store.Open(path, store.Options{InitialMmapBytes: 1 << 20}))(t)
	testkit.Must(t, file.Close())
	return path
}

func TestRestoreUsesConfiguredWALDir(t *testing.T) {
	dir := t.TempDir()
	data, disk, file := filepath.Join(dir, "data"), filepath.Join(dir, "disk"), filepath.Join(dir, "kvd.toml")
	testkit.Must(t, os.WriteFile(file, []byte("data-dir = '"+data+"'\nwal-dir = '"+disk+"'\n"), 0o600))
	testkit.Must(t, os.Mkdir(disk, 0o700))
	old := filepath.Join(disk, "0000000000000000-0000000000000000.wal")
	testkit.Must(t, os.WriteFile(old, nil, 0o600))
	environ, database := []string{"KVD_CONFIG_FILE=" + file}, emptyDatabase(t)
	restore := func(want int, into string, parts ...string) {
		t.Helper()
		status, output := runToExit(t, environ, "snapshot", "restore", database, "--skip-hash-check", "--data-dir="+into)
		if status != want {
			t.Fatalf("status %d: %s", status, output)
		}
		testkit.Contains(t, output, parts...)
	}
	restore(1, data, disk, "move the contents elsewhere first")
	restore(0, filepath.Join(dir, "another"))
	testkit.Must(t, os.Remove(old))
	restore(0, data+"/", "Its WAL is in "+disk)
	status, output := runToExit(t, environ, "check", "--data-dir="+data)
	if testkit.Contains(t, output, disk); status != 0 {
		t.Errorf("status %d: %s", status, output)
	}
}

func TestSingleMemberRestoreNeedsNoInitialCluster(t *testing.T) {
	cmd, f := newRestoreCommand(&tool{}), &restoreFlags{}
	cmd.ResetFlags()
	f.addMemberFlags(cmd)
	testkit.Must(t, cmd.ParseFlags([]string{"--name=b", "--wal-dir=", "--data-dir=" + t.TempDir()}))
	var o bootstrap.Options
	testkit.Must(t, f.memberOptions(&o))
	testkit.Must(t, bootstrap.MayCreate(t.Context(), o))
}

func TestRestoreSaysHowToResetWatchesAgain(t *testing.T) {
	var errs strings.Builder
	outcome := offline.Outcome{From: 2, Revision: 2 + bootstrap.DefaultBump}
	now := func() time.Time { return time.Date(2026, 1, 1, 0, 0, 10, 0, time.UTC) }
	reportRestored(&tool{errs: &errs, terminal: true, now: now}, &offline.Restore{Bump: bootstrap.DefaultBump}, outcome, "file")
	testkit.Contains(t, errs.String(), "--bump-revision=999998.")
}
