package main

import (
	"fmt"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// closedEndpoint is an address at which nothing listens.
const closedEndpoint = "127.0.0.1:1"

// backup runs the script of kvd-backup.service, with the real kvctl and a fake kvd that accepts
// every snapshot as intact.
func backup(t *testing.T, dir, endpoint string) (output string, err error) {
	t.Helper()
	bin := t.TempDir()
	self := testkit.Value(os.Executable())(t)
	for name, text := range map[string]string{"kvctl": fmt.Sprintf("%s=1 exec %s \"$@\"", asKvctl, self), "kvd": "exit 0"} {
		testkit.WriteProgram(t, filepath.Join(bin, name), "#!/bin/sh\n"+text+"\n")
	}
	limit := "1m" // The machine may be busy.
	if endpoint == closedEndpoint {
		limit = "1s"
	}
	cmd := exec.CommandContext(t.Context(), "sh", "../../packaging/kvd-backup")
	cmd.Env = []string{"PATH=" + bin + ":" + os.Getenv("PATH"), "KVD_BACKUP_DIR=" + dir, "KVCTL_ENDPOINTS=" + endpoint, "KVCTL_COMMAND_TIMEOUT=" + limit}
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// A backup matters most just before an operator deletes keys to free space.
func TestBackupScriptWorksAtAFullQuota(t *testing.T) {
	full, corrupt := newFakes(t)
	full.full = true
	dir := t.TempDir()
	if output, err := backup(t, dir, full.addr); err != nil || !strings.Contains(output, "is verified") {
		t.Errorf("%v\n%s", err, output)
	}
	for endpoint, reason := range map[string]string{corrupt.addr: "has a CORRUPT alarm", closedEndpoint: "does not respond"} {
		if output, err := backup(t, dir, endpoint); err == nil || !strings.Contains(output, reason) {
			t.Errorf("%v, without %q:\n%s", err, reason, output)
		}
	}
	full.size = 1 << 60 // more than any disk has
	if output, err := backup(t, dir, full.addr); err == nil || !strings.Contains(output, "would fill the disk") {
		t.Errorf("a snapshot that has no room:\n%s", output)
	}
	if files, _ := filepath.Glob(filepath.Join(dir, "*")); len(files) != 1 {
		t.Errorf("there are %q", files)
	}
}

func TestBackupScriptReportsAMissingUserRatherThanAnOutage(t *testing.T) {
	output, err := backup(t, t.TempDir(), serveDenials(t))
	if err == nil || !strings.Contains(output, `=root" to system-users`) || strings.Contains(output, "does not respond") {
		t.Errorf("%v\n%s", err, output)
	}
}

func TestBackupScriptKeepsASnapshotWithoutALeaderOutsideItsRetention(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	const good = 14 // the default of KVD_BACKUP_KEEP
	for day := range good {
		testkit.Must(t, os.WriteFile(filepath.Join(dir, fmt.Sprintf("kvd-200101%02dT000000Z.db", day+1)), nil, 0o600))
	}
	testkit.Must(t, os.WriteFile(filepath.Join(dir, "kvd-20010201T000000Z.db.stale"), nil, 0o600))
	output, err := backup(t, dir, startLeaderless(t, math.MaxInt64))
	if err == nil || !strings.Contains(output, "has no leader") || strings.Contains(output, "is verified") {
		t.Errorf("%v\n%s", err, output)
	}
	if files, _ := filepath.Glob(filepath.Join(dir, "kvd-2001*.db")); len(files) != good {
		t.Errorf("the good snapshots are now %q", files)
	}
	stale, _ := filepath.Glob(filepath.Join(dir, "*.stale"))
	if len(stale) != 1 || !isCompleteSnapshot([]byte(testkit.Read(t, stale[0]))) {
		t.Errorf("the stale snapshots are %q, want only the new one", stale)
	}
}
