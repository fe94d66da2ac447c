package main

import (
	"encoding/json"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"kvd/internal/daemon"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

func TestBackupListShowsRestorableRanges(t *testing.T) {
	list := func(dir string, more ...string) (status int, out, errs string) {
		var stdout, stderr strings.Builder
		status = newTool(&stdout, &stderr).execute(append([]string{"backup", "list", "file://" + dir}, more...))
		return status, stdout.String(), stderr.String()
	}
	copyOf := func(name string) string {
		dir := t.TempDir()
		testkit.Must(t, os.CopyFS(dir, os.DirFS(filepath.Join("..", "..", "internal", "backup", "testdata", "1.4.0", name, "backup"))))
		return dir
	}
	remove := func(dir, pattern string) {
		all := testkit.Value(filepath.Glob(filepath.Join(dir, "*", pattern)))(t)
		testkit.Must(t, os.Remove(all[0]))
	}
	dir := copyOf("plain")
	want := `cluster:   cdf818194e3a8c32
verified:  2026-12-25T18:46:32Z
snapshots: 1
parts:     5
size:      2.7 kB
┌─────────────────┬──────────────────────────┬──────────────────────────┬───────────┬──────────────────────┐
│   GENERATION    │           FROM           │            TO            │ REVISIONS │        STATE         │
├─────────────────┼──────────────────────────┼──────────────────────────┼───────────┼──────────────────────┤
│ 000001-62232124 │ 2026-12-25T18:46:31.581Z │ 2026-12-25T18:46:39.717Z │    0 to 3 │ restorable, verified │
└─────────────────┴──────────────────────────┴──────────────────────────┴───────────┴──────────────────────┘
`
	if status, out, errs := list(dir); status != 0 || out != want || errs != "" {
		t.Errorf("status %d:\n%s%s", status, out, errs)
	}

	remove(dir, "log-*")
	if status, out, _ := list(dir); status != 0 || !strings.Contains(out, "GAP") {
		t.Errorf("without a part of the log, status %d:\n%s", status, out)
	}
	var response listOutput
	_, out, _ := list(dir, "-w", "json")
	testkit.Must(t, json.Unmarshal([]byte(out), &response))
	if len(response.Gaps) != 1 || response.Gaps[0].FirstEntry != 5 || response.Gaps[0].LastEntry != 5 || !response.Spans[0].To.Equal(response.Spans[0].From) {
		t.Errorf("without a part of the log: %s", out)
	}

	remove(dir, "snapshot-*")
	for dir, want := range map[string]string{dir: "no backup that can be restored", copyOf("encrypted"): "--backup-key-file"} {
		if status, out, errs := list(dir); status != 1 || out != "" || !strings.Contains(errs, want) {
			t.Errorf("status %d, want 1 and %q:\n%s%s", status, want, out, errs)
		}
	}
}

func TestBackupListWarnsIfTheRevisionHasGoneBack(t *testing.T) {
	for revision, warns := range map[int64]bool{4: true, 5: false} {
		dir := t.TempDir()
		b := backuptest.NewBuilderIn(t, dir)
		b.AddSnapshot("000001-00000000", 10, 5, backuptest.Minute(0))
		b.AddSnapshot("000002-00000000", 10, revision, backuptest.Minute(1))
		var out, errs strings.Builder
		status := newTool(&out, &errs).execute([]string{"backup", "list", "file://" + dir})
		if status != 0 || strings.Contains(errs.String(), "--generation") != warns {
			t.Errorf("revision %d after 5: status %d\n%s%s", revision, status, &out, &errs)
		}
	}
}

func TestVerificationIsPostponedWithoutKeyFile(t *testing.T) {
	t.Parallel()
	dir, key := filepath.Join(t.TempDir(), "target"), filepath.Join(t.TempDir(), "key")
	testkit.Must(t, os.WriteFile(key, []byte(strings.Repeat("5a", 32)), 0o600))
	p := launch(t, command(t, nil, flags(t.TempDir(), "--backup=file://"+dir, "--backup-key-file="+key)...))
	p.client(t)
	testkit.Must(t, os.Remove(key)) // The member has read the key, but the child process cannot.
	testkit.Must(t, os.Mkdir(dir, 0o700))
	testkit.Contains(t, p.awaitLine(t, "read the backup key file"), "cannot be verified now")
	p.stop(t)
}

func TestOnlyChildOfMemberUsesPrivateExitCodes(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	target := "file://" + dir
	p := launch(t, command(t, nil, flags(t.TempDir(), "--backup="+target)...))
	p.awaitLine(t, "the backup was verified: a test restore has the same keys")
	p.stop(t)

	hash := testkit.Value(fs.Glob(os.DirFS(dir), "*/hash-*"))(t)[0]
	verify, preview := verifyBackupArgs(target, hash, ""), []string{"restore", target, "--preview"}
	ample, tiny := []string{"_KVD_CHILD_MEMORY_BYTES=1000000000"}, []string{"_KVD_CHILD_MEMORY_BYTES=1"}
	wantExit(t, command(t, ample, preview...), 0)
	wantExit(t, command(t, tiny, preview...), 81, "needs more than")
	wantExit(t, command(t, tiny, verify...), 81, "needs more than")
	wantExit(t, command(t, ample, append(verify, "--dir="+filepath.Join(dir, "missing"))...), 1, "no such file")

	for _, snapshot := range testkit.Value(filepath.Glob(dir + "/*/snapshot-*"))(t) {
		testkit.Must(t, os.Truncate(snapshot, 700))
	}
	wantExit(t, command(t, ample, verify...), daemon.ExitBackupBroken, "is damaged")
	wantExit(t, command(t, nil, "backup", "verify", target), 1, "is damaged")
}

func TestCredentialProcessFailureIsLoggedAndHangDoesNotDelayStop(t *testing.T) {
	t.Parallel()
	script, file := filepath.Join(t.TempDir(), "keys"), filepath.Join(t.TempDir(), "credentials")
	testkit.WriteProgram(t, script, `#!/bin/sh
[ -e "$0.hang" ] || exit 3
: >"$0.hanging"
while [ -e "$0" ]; do sleep 1; done
`)
	testkit.Must(t, os.WriteFile(file, []byte("[default]\ncredential_process = "+script+"\n"), 0o600))
	args := flags(t.TempDir(), "--backup=s3://bucket/prefix?region=test&endpoint=http://"+testkit.FreeAddress(t))
	p := launch(t, command(t, []string{"AWS_SHARED_CREDENTIALS_FILE=" + file}, args...))
	testkit.Contains(t, p.awaitLine(t, "credential_process"), file, "exit status 3")
	testkit.Must(t, os.WriteFile(script+".hang", nil, 0o600))
	testkit.Eventually(t, "the process hangs", func() bool {
		_, err := os.Stat(script + ".hanging")
		return err == nil
	})
	began := time.Now()
	p.stop(t)
	if took := time.Since(began); took > 45*time.Second {
		t.Errorf("the stop took %v, so it waited for the timeout of the process", took)
	}
}
