package robust

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// The disks of three hosts are saved one after the other, and all are rolled back. The two older
// members elect a leader while the newest is running.
func TestNewestOfThreeRolledBackHostsExitsWithoutServing(t *testing.T) {
	t.Parallel()
	for name, others := range map[string]func(testing.TB) oracle.Binary{"kvd": oracle.UnderTest, "etcd": oracle.Etcd} {
		t.Run("under "+name, func(t *testing.T) {
			t.Parallel()
			bin := others(t) // It may have to be built, which must not happen while a member waits.
			c := newCluster(t, oracle.ClusterOptions{Size: 3})
			var disks []string
			// After an election between the disks, the older members would use the newest one's term again.
			// An etcd leader can then panic, because that member acknowledges entries beyond its log.
			testkit.Eventually(t, "all disks are from one term", func() bool {
				term := c.term()
				disks = nil
				for i := range c.Members {
					c.putKeys(i, fmt.Sprint("before", i), 10)
					disks = append(disks, c.saveDisk(i))
				}
				return c.term() == term
			})
			c.Kill(0, 1, 2)
			for i, disk := range disks {
				replaceTree(t, c.Members[i].DataDir, disk)
			}
			c.launchAsFollower(2)
			for i := range 2 {
				c.Members[i].Binary = bin
				c.Launch(i)
			}
			c.wantExitWithoutServing(2)
			c.putKeys(0, "after", 1)
		})
	}
}

// Two hosts start over with the same IDs, and probably in the same term. Their compaction leaves no
// revision at which the host that was forgotten could compare hashes.
func TestForgottenHostExitsAfterACompaction(t *testing.T) {
	t.Parallel()
	c := newCluster(t, oracle.ClusterOptions{Size: 3})
	c.putKeys(2, "first", 3) // It stays below the revisions of the compactions, whose hashes are kept.
	c.Kill(0, 1, 2)
	for i := range 2 {
		testkit.Must(t, os.RemoveAll(c.Members[i].DataDir))
		c.Launch(i)
	}
	conn := c.Dial(0)
	defer conn.Close()
	for range 5 { // Entries that leave the revision unchanged keep the diverged data plausible.
		revision := c.putKeys(0, "second", 4)
		testkit.Retry(t, "a compaction", func(ctx context.Context) error {
			_, err := pb.NewKVClient(conn).Compact(ctx, &pb.CompactionRequest{Revision: revision})
			if err != nil {
				revision = c.putKeys(0, "second", 1)
			}
			return err
		})
	}
	c.launchAsFollower(2)
	c.wantExitWithoutServing(2)
}

// The leader was saved last, with its memory, so it remembers acknowledgments that both followers
// have lost.
func TestFollowersThatWereRolledBackFurtherThanTheLeaderCatchUp(t *testing.T) {
	t.Parallel()
	c := newCluster(t, oracle.ClusterOptions{Size: 3})
	disks := []string{c.saveDisk(0), c.saveDisk(1), c.saveDisk(2)}
	c.putKeys(0, "late", 10)
	for i := range c.Members {
		c.WaitServing(i)
	}
	leader := c.AgreedLeader()
	c.Pause(leader)
	followers := c.Others(leader)
	c.Kill(followers...)
	for _, i := range followers {
		replaceTree(t, c.Members[i].DataDir, disks[i])
	}
	c.launchAsFollower(followers...)
	c.Resume(leader)
	for i := range c.Members {
		c.WaitServing(i)
	}
	if revision := c.CheckHashes(); revision < 11 {
		t.Errorf("the cluster is at revision %d after 10 writes", revision)
	}
}

// putKeys writes n keys through member i, and returns the last revision.
func (c *cluster) putKeys(i int, prefix string, n int) (revision int64) {
	c.t.Helper()
	conn := c.Dial(i)
	defer conn.Close()
	for key := range n {
		testkit.Retry(c.t, "a put", func(ctx context.Context) error {
			put, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: fmt.Append(nil, prefix, "/", key)})
			revision = put.GetHeader().GetRevision()
			return err
		})
	}
	return revision
}

// saveDisk copies a running member's data directory, as a snapshot of its disk would.
func (c *cluster) saveDisk(i int) string {
	c.t.Helper()
	disk := filepath.Join(c.t.TempDir(), "disk")
	c.Pause(i)
	replaceTree(c.t, disk, c.Members[i].DataDir)
	c.Resume(i)
	return disk
}

// launchAsFollower starts members that will not campaign for a long time, and waits until each has
// passed its startup checks or has exited.
func (c *cluster) launchAsFollower(which ...int) {
	c.t.Helper()
	for _, i := range which {
		c.Members[i].Args = slices.Concat(c.Members[i].Args, electionFlag(30*time.Second), []string{"--initial-election-tick-advance=false"})
		c.Launch(i)
	}
	for _, i := range which {
		testkit.Eventually(c.t, "the member is live", func() bool {
			return strings.Contains(c.Members[i].Log(), "now serving peer/client/metrics") || !c.Members[i].Running()
		})
	}
}

// wantExitWithoutServing sends requests to a diverged member until it exits. None may succeed.
func (c *cluster) wantExitWithoutServing(i int) {
	c.t.Helper()
	m, conn := c.Members[i], c.Dial(i)
	defer conn.Close()
	keys := pb.NewKVClient(conn)
	requests := map[string]func(context.Context) bool{
		"a linearizable read": func(ctx context.Context) bool {
			return errOf(keys.Range(ctx, &pb.RangeRequest{Key: []byte("k")})) == nil
		},
		"a write": func(ctx context.Context) bool { return errOf(keys.Put(ctx, &pb.PutRequest{Key: []byte("k")})) == nil },
		"/readyz": func(ctx context.Context) bool {
			status, _, err := m.Get(ctx, "/readyz")
			return err == nil && status == http.StatusOK
		},
	}
	testkit.Retry(c.t, "the diverged member exits", func(ctx context.Context) error {
		for name, succeeds := range requests {
			brief, cancel := context.WithTimeout(ctx, 300*time.Millisecond)
			if succeeds(brief) {
				c.t.Errorf("%s succeeded on the diverged member", name)
			}
			cancel()
		}
		if m.Running() {
			return errors.New("it is running")
		}
		return nil
	})
	m.WantFailure(c.t, 65, "this member's data has diverged from the cluster's", "kvd member rejoin")
	c.Kill(i)
}
