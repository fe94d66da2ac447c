package robust

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const notThisClusters = "holds a backup that this cluster has not written"

func countGenerations(t *testing.T, dir string) int {
	t.Helper()
	return len(testkit.Value(filepath.Glob(filepath.Join(dir, "0*")))(t))
}

// The last member starts late, and can see the backup then.
func TestEmptiedClusterDoesNotUploadOverABackupThatWasUnreachable(t *testing.T) {
	t.Parallel()
	testkit.Slow(t)
	dir := t.TempDir()
	target := "file://" + dir
	c := newCluster(t, oracle.ClusterOptions{Size: 3, Args: []string{"--backup=" + target}})
	revision := putNoise(t, c.Members[0], 5, 10)
	waitBackup(t, nil, target, revision)
	c.Kill(0, 1, 2)
	generations := countGenerations(t, dir)
	for _, m := range c.Members {
		testkit.Must(t, os.RemoveAll(m.DataDir))
	}
	testkit.Must(t, os.Rename(dir, dir+"-away"))
	c.Members[0].Relaunch()
	c.Members[1].Restart()
	putNoise(t, c.Members[1], 20, 20) // The new log is longer than the backup's.
	c.Kill(0, 1)
	testkit.Must(t, os.Rename(dir+"-away", dir))
	c.Members[0].Relaunch()
	c.Members[1].Restart()
	c.Members[2].Restart()

	for i, m := range c.Members {
		testkit.Eventually(t, fmt.Sprint("member ", i, " stalls"), func() bool {
			if countGenerations(t, dir) != generations {
				t.Fatal("the emptied cluster has uploaded a generation")
			}
			c.MoveLeader(i)
			return strings.Contains(m.Log(), notThisClusters)
		})
	}
	if got := testkit.Value(previewed(t, nil, target))(t); got.Revision != revision {
		t.Errorf("the backup ends at revision %d, want %d", got.Revision, revision)
	}

	testkit.Must(t, os.Rename(dir, dir+"-away"))
	testkit.Must(t, os.Mkdir(dir, 0o700))
	waitBackup(t, nil, target, putNoise(t, c.Members[2], 1, 10))
}

// The follower has never led, and lacks the end of the backup when it is recovered.
func TestFollowerKeepsItsBackupThatWasUnreachableAtFirst(t *testing.T) {
	t.Parallel()
	testkit.Slow(t)
	dir := filepath.Join(t.TempDir(), "target")
	target := "file://" + dir
	c := newCluster(t, oracle.ClusterOptions{Size: 3, Args: []string{"--backup=" + target}})
	leader := c.AgreedLeader(0, 1, 2)
	follower := c.Members[(leader+1)%3]
	mark := filepath.Join(follower.DataDir, "member", "kvd", "backup-unchecked")
	testkit.Value(os.Stat(mark))(t)
	testkit.Must(t, os.Mkdir(dir, 0o700))
	waitBackup(t, nil, target, putNoise(t, follower, 1, 10))
	testkit.Eventually(t, "the follower has checked the target", func() bool { _, err := os.Stat(mark); return err != nil })
	follower.Stop()
	waitBackup(t, nil, target, putNoise(t, c.Members[leader], 1, 10))
	c.Kill(c.Others((leader + 1) % 3)...)

	follower.Args = append(follower.Args, "--force-new-cluster")
	follower.Restart()
	waitBackup(t, nil, target, putNoise(t, follower, 5, 10))
}
