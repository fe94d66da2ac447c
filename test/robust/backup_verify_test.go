package robust

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// The member verifies its backup in a separate process and reports the result. "kvd backup verify" finds
// later damage.
func TestAMemberVerifiesItsBackup(t *testing.T) {
	t.Parallel()
	kvd, kvctl, dir, key := oracle.Kvd(t), oracle.Kvctl(t), t.TempDir(), filepath.Join(t.TempDir(), "key")
	testkit.Must(t, os.WriteFile(key, []byte(strings.Repeat("7b", 32)), 0o600))
	c := oracle.StartCluster(t, []oracle.Binary{kvd}, oracle.ClusterOptions{Args: []string{"--backup=file://" + dir, "--backup-key-file=" + key}})
	client := c.Client(t, 0)
	testkit.Value(client.Put(t.Context(), "key", "value"))(t)
	var said []byte
	testkit.Eventually(t, "the status says that the backup is verified", func() bool {
		said, _ = runWith(kvctl, nil, "--endpoints="+client.Endpoints()[0], "status")
		return strings.Contains(string(said), "backup: up to date, last verified ")
	})
	verify := []string{"backup", "verify", "file://" + dir, "--backup-key-file=" + key}
	if out, err := runWith(kvd, nil, verify...); err != nil || !strings.Contains(string(out), "\nverified revision: ") {
		t.Errorf("%s, %v", out, err)
	}
	snapshots, err := filepath.Glob(dir + "/*/snapshot-*")
	if err != nil || len(snapshots) == 0 {
		t.Fatalf("%q, %v", snapshots, err)
	}
	testkit.Must(t, os.Truncate(snapshots[0], 700))
	if _, err := runWith(kvd, nil, verify...); err == nil || !strings.Contains(err.Error(), filepath.Base(snapshots[0])+" is damaged") {
		t.Errorf("%v, want the damaged snapshot", err)
	}
}
