package robust

import (
	"context"
	"fmt"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// logHeld is what a kvd leader logs when all members could run a higher cluster version.
const logHeld = "holding the cluster version"

// swapAll replaces the binary of each member in turn, while the load continues.
func swapAll(t *testing.T, l *mixedLoad, to oracle.Binary) {
	t.Helper()
	for _, m := range l.c.Members {
		l.changeMembers(func() {
			m.Stop()
			m.Binary = to
			m.Relaunch()
		})
		m.WaitReady()
		l.waitWrites(15)
	}
	l.changeMembers(func() { checkHashes(t, l.c) }) // This pauses the load, which could starve the check on a busy machine.
}

// waitHeld waits until a leader has decided against raising the cluster version.
func waitHeld(t *testing.T, c *oracle.Cluster) {
	t.Helper()
	testkit.Eventually(t, "a leader holds the cluster version", func() bool {
		for _, m := range c.Members {
			if strings.Contains(m.Log(), logHeld) {
				return true
			}
		}
		return false
	})
}

// waitClusterVersion waits until every member reports a cluster version.
func waitClusterVersion(t *testing.T, c *oracle.Cluster, version string) {
	t.Helper()
	for _, m := range c.Members {
		wantClusterVersion(t, m, version)
	}
}

// waitKvctl repeats a command until its output contains all texts, whatever its exit status is.
func waitKvctl(t *testing.T, args []string, texts ...string) {
	t.Helper()
	kvctl := oracle.Kvctl(t)
	testkit.Retry(t, "kvctl "+strings.Join(args, " "), func(context.Context) error {
		out, _ := kvctl.Run(t, append(args, "--command-timeout=20s", "--dial-timeout=20s")...)
		for _, text := range texts {
			if !strings.Contains(out, text) {
				return fmt.Errorf("the output lacks %q:\n%s", text, out)
			}
		}
		return nil
	})
}

func TestRollingMigrationFromOlderEtcdAndBack(t *testing.T) {
	t.Parallel()
	for version, etcd := range map[string]func(*testing.T) oracle.Binary{
		"3.5": etcd35,
		"3.6": func(t *testing.T) oracle.Binary { return oracle.Etcd36(t) },
	} {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			old := etcd(t)
			c := oracle.StartCluster(t, []oracle.Binary{old}, oracle.ClusterOptions{Member: func(i int, o *oracle.Options) {
				o.Args = []string{fmt.Sprint("--snapshot-count=", []int{50, 70, 100000}[i])} // with Raft snapshots, and without
			}})
			waitClusterVersion(t, c, version)
			l := startMixedLoad(t, c)
			l.waitWrites(30)
			swapAll(t, l, oracle.Kvd(t))
			waitHeld(t, c)
			waitKvctl(t, []string{"doctor", "-w", "json", "--endpoints", c.Members[0].ClientURL}, "held at "+version)
			swapAll(t, l, old)
			l.finish()
		})
	}
}

// The members save no Raft snapshots of their own here, so etcd 3.6 would replay the entry that
// raised the version if the downgrade did not save one.
func TestRaisedVersionReturnsToEtcd36ByADowngrade(t *testing.T) {
	t.Parallel()
	old := oracle.Etcd36(t)
	c := oracle.StartCluster(t, []oracle.Binary{old}, oracle.ClusterOptions{})
	waitClusterVersion(t, c, "3.6")
	for _, m := range c.Members {
		m.Kill()
		m.Binary = oracle.Kvd(t)
	}
	for _, m := range c.Members[:2] {
		m.Relaunch()
	}
	kvctl := func(args ...string) []string { return append(args, "--endpoints", c.Members[0].ClientURL) }
	waitKvctl(t, kvctl("cluster", "raise-version", "--yes"), "member m3 does not report its version")
	c.Members[2].Restart()
	l := startMixedLoad(t, c)
	waitKvctl(t, kvctl("cluster", "raise-version"), "ends the easy rollback", "canceled; the cluster version is still 3.6")
	waitKvctl(t, kvctl("cluster", "raise-version", "--yes"), "The cluster version is", " 3.7.")
	waitClusterVersion(t, c, "3.7")
	testkit.Retry(t, "a downgrade is enabled", func(ctx context.Context) error {
		if c.Statuses(ctx)[0].GetDowngradeInfo().GetEnabled() {
			return nil // An earlier attempt has succeeded without a response.
		}
		_, err := c.Client(t, 0).Downgrade(ctx, clientv3.DowngradeEnable, "3.6")
		return err
	})
	for _, m := range c.Members {
		m.WaitLog("saved snapshot to disk")
	}
	swapAll(t, l, old)
	l.finish()
}

// On a single member, the first start of kvd is also the last swap.
func TestSingleMemberReturnsToEtcd36(t *testing.T) {
	t.Parallel()
	c := oracle.StartCluster(t, []oracle.Binary{oracle.Etcd36(t)}, oracle.ClusterOptions{Size: 1})
	m := c.Members[0]
	m.Stop()
	m.Binary = oracle.Kvd(t)
	m.Restart()
	waitHeld(t, c)
	writeSampleData(t, c.Client(t, 0))
	before := describeData(t, c, 0)
	m.Stop()
	m.Binary = oracle.Etcd36(t)
	m.Restart()
	if after := describeData(t, c, 0); after != before {
		t.Errorf("kvd had\n%s\nand etcd has\n%s", before, after)
	}
}
