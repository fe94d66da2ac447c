package robust

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const notThisClusters = "holds a backup that this cluster has not written"

func countGenerations(t *testing.T, dir string) int {
	t.Helper()
	return len(testkit.Value(filepath.Glob(filepath.Join(dir, "0*")))(t))
}

// backUpNoise returns a revision that the backup has reached. It also waits until the second in which the target
// was claimed has passed, because bootstrap times are in seconds.
func backUpNoise(t *testing.T, m *oracle.Member, dir string) (revision int64) {
	t.Helper()
	revision = putNoise(t, m, 5, 10)
	waitBackup(t, nil, "file://"+dir, revision)
	claimed := time.Now().Unix()
	testkit.Eventually(t, "the next second", func() bool { return time.Now().Unix() > claimed })
	return revision
}

// wantStall waits until the member has declined to upload, and checks that the backup still ends at the revision.
func wantStall(t *testing.T, m *oracle.Member, dir string, revision int64) {
	t.Helper()
	testkit.Eventually(t, "the backup stalls", func() bool { return strings.Contains(m.Log(), notThisClusters) })
	if got := testkit.Value(previewed(t, nil, "file://"+dir))(t); got.Revision != revision {
		t.Errorf("the backup ends at revision %d, want %d", got.Revision, revision)
	}
}

func TestEmptiedMemberDoesNotUploadOverABackupThatItGetsLater(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{Args: []string{"--backup=file://" + dir}})
	revision := backUpNoise(t, m, dir)
	m.Stop()
	testkit.Must(t, os.RemoveAll(m.DataDir))
	m.Args = append(m.Args, "--backup=")
	m.Restart()
	putNoise(t, m, 20, 10)
	m.Stop()
	m.Args = m.Args[:len(m.Args)-1]
	m.Restart()
	wantStall(t, m, dir, revision)
}

// The file system is mounted while the emptied member uploads to its mount point.
func TestEmptiedMemberDoesNotUploadOverABackupThatIsMountedLater(t *testing.T) {
	t.Parallel()
	testkit.Slow(t)
	dir := filepath.Join(t.TempDir(), "target")
	testkit.Must(t, os.Mkdir(dir, 0o700))
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{Args: []string{"--backup=file://" + dir}})
	revision := backUpNoise(t, m, dir)
	m.Stop()
	testkit.Must(t, errors.Join(os.RemoveAll(m.DataDir), os.Rename(dir, dir+"-away"), os.Mkdir(dir, 0o700)))
	m.Restart()
	backUpNoise(t, m, dir)
	testkit.Must(t, unix.Renameat2(unix.AT_FDCWD, dir+"-away", unix.AT_FDCWD, dir, unix.RENAME_EXCHANGE))
	putNoise(t, m, 20, 10)
	m.Stop()
	m.Restart()
	wantStall(t, m, dir, revision)
}

// The last member starts late, and can see the backup then.
func TestEmptiedClusterDoesNotUploadOverABackupThatWasUnreachable(t *testing.T) {
	t.Parallel()
	testkit.Slow(t)
	dir := t.TempDir()
	target := "file://" + dir
	c := newCluster(t, oracle.ClusterOptions{Size: 3, Args: []string{"--backup=" + target}})
	revision := backUpNoise(t, c.Members[0], dir)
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
	added := c.AddMember(oracle.Kvd(t), oracle.Options{Args: []string{"--backup=" + target}})
	c.MoveLeader(3)
	wantStall(t, added, dir, revision)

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
	testkit.Must(t, os.Mkdir(dir, 0o700))
	waitBackup(t, nil, target, putNoise(t, follower, 1, 10))
	follower.Stop()
	waitBackup(t, nil, target, putNoise(t, c.Members[leader], 1, 10))
	c.Kill(c.Others((leader + 1) % 3)...)

	follower.Args = append(follower.Args, "--force-new-cluster")
	follower.Restart()
	waitBackup(t, nil, target, putNoise(t, follower, 5, 10))
}
