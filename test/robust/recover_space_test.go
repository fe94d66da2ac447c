package robust

import (
	"fmt"
	"path/filepath"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestARestoreChecksTheFreeSpaceBeforeItChangesAnything(t *testing.T) {
	t.Parallel()
	disk, resize := smallDisk(t, "200m")
	h := oracle.NewHost(t, "one", fmt.Sprintf("wal-dir = %q", filepath.Join(disk, "wal")), fmt.Sprintf("backup = [%q]", "file://"+t.TempDir()))
	h.CreateCluster()
	h.MustKvctl("put", "greeting", "hello")
	snapshot := filepath.Join(t.TempDir(), "snapshot.db")
	h.MustKvctl("snapshot", "save", snapshot)
	h.MustKvctl("put", "greeting", "newer")
	h.Stop()
	before := testkit.Read(t, h.ConfigFile)

	resize("100m") // The old WAL leaves no space for a new one.
	said, err := h.TryKvdCluster("recover", "--from="+snapshot)
	if err == nil || testkit.Read(t, h.ConfigFile) != before {
		t.Fatalf("the command must fail and leave the configuration unchanged: %v\n%s", err, said)
	}
	testkit.Contains(t, said, "nothing was changed", "in "+disk, "free some space")
	resize("300m")
	h.Restart()
	testkit.Contains(t, h.MustKvctl("get", "greeting"), "newer")

	h.Stop()
	h.KvdCluster("recover", "--from="+snapshot)
	h.Restart()
	testkit.Contains(t, h.MustKvctl("get", "greeting"), "hello")
}
