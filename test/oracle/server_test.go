package oracle

import (
	"fmt"
	"path/filepath"
	"testing"

	"kvd/internal/testkit"
)

func TestOnlyEtcdsSnapshotBugRestartsAMember(t *testing.T) {
	const crashesOnce = "#!/bin/sh\n[ -e crashed ] && exit 0\ntouch crashed\necho started\necho '%s'\nexit 2\n"
	for _, c := range []struct {
		name, message string
		status        int
	}{
		{"etcd", etcdSnapshotBug, 0},
		{"etcd", "panic: tocommit is out of range", 2},
		{"kvd", etcdSnapshotBug, 2},
	} {
		path := filepath.Join(t.TempDir(), "server")
		testkit.WriteProgram(t, path, fmt.Sprintf(crashesOnce, c.message))
		if exit := Launch(t, Binary{Name: c.name, Path: path}, Options{}).WaitExit(); exit.ExitCode() != c.status {
			t.Errorf("%s after %q: %s, want status %d", c.name, c.message, exit, c.status)
		}
	}
}

// The benchmark must measure an etcd that has all processors, and must notice its crash.
func TestServerGetsNoneOfTheAdjustmentsForTests(t *testing.T) {
	t.Setenv("GOMAXPROCS", "7")
	path := filepath.Join(t.TempDir(), "server")
	testkit.WriteProgram(t, path, fmt.Sprintf("#!/bin/sh\necho $GOMAXPROCS\necho '%s'\nexit 2\n", etcdSnapshotBug))
	s := testkit.Value(NewServer(Binary{Name: "etcd", Path: path}, Options{}, t.TempDir()))(t)
	testkit.Must(t, s.Exec())
	testkit.Value(s.Wait(SettleTimeout))(t)
	if got, want := s.Log(), "7\n"+etcdSnapshotBug+"\n"; got != want {
		t.Errorf("the log is %q, want %q", got, want)
	}
}
