package robust

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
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

func TestARecoveryNeedsNoSpaceForACopyOfTheData(t *testing.T) {
	t.Parallel()
	disk, resize := smallDisk(t, "200m")
	hosts := newStaticHosts(t, nil, []string{"one", "two"})
	one := hosts[0]
	text := strings.Replace(testkit.Read(t, one.ConfigFile), one.DataFile(""), filepath.Join(disk, "data"), 1)
	testkit.Must(t, os.WriteFile(one.ConfigFile, []byte(text), 0o600))
	startHosts(hosts...)
	const dataMiB = 24
	putNoise(t, one.Member, dataMiB, 1<<20)
	killHosts(hosts...)

	var fs syscall.Statfs_t
	testkit.Must(t, syscall.Statfs(disk, &fs))
	resize(fmt.Sprint(int64(fs.Blocks-fs.Bfree)*fs.Bsize + dataMiB<<20/2))
	one.KvdCluster("recover")
	startHosts(one)
	one.putKey("greeting")
	if keys := strings.Fields(one.MustKvctl("get", "", "--prefix", "--keys-only")); len(keys) != dataMiB+1 {
		t.Errorf("the keys are %q", keys)
	}
}
