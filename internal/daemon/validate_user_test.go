package daemon

import (
	"os"
	"os/user"
	"path/filepath"
	"testing"

	"kvd/internal/testkit"
)

func TestRunAsUserAppliesThatUsersPermissions(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("only root can")
	}
	nobody, err := user.Lookup("nobody")
	if err != nil {
		t.Skip(err)
	}
	file := filepath.Join(t.TempDir(), "key")
	testkit.Must(t, os.WriteFile(file, nil, 0o600))
	testkit.Must(t, runAsUser(nobody, func() { _, err = os.ReadFile(file) }))
	if !os.IsPermission(err) {
		t.Errorf("an unprivileged user can read root's key: %v", err)
	}
	for range 100 { // Try many times, to run on different threads.
		_, err := os.ReadFile(file)
		testkit.Must(t, err)
	}
}
