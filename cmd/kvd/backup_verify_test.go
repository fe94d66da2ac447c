package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/daemon"
	"kvd/internal/testkit"
)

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

	verify, preview := verifyBackupArgs(target, ""), []string{"restore", target, "--preview"}
	ample, tiny := []string{"_KVD_CHILD_MEMORY_BYTES=1000000000"}, []string{"_KVD_CHILD_MEMORY_BYTES=1"}
	wantExit(t, command(t, ample, preview...), 0)
	wantExit(t, command(t, tiny, preview...), 81, "needs more than")
	wantExit(t, command(t, tiny, verify...), 81, "needs more than")
	wantExit(t, command(t, ample, append(verify, "--dir="+filepath.Join(dir, "missing"))...), 1, "no such file")

	for _, snapshot := range testkit.Value(filepath.Glob(dir + "/*/snapshot-*"))(t) {
		testkit.Must(t, os.Truncate(snapshot, 700))
	}
	wantExit(t, command(t, ample, verify...), daemon.ExitBackupBroken, "is damaged")
	wantExit(t, command(t, nil, verify...), 1, "is damaged")
}
