package robust

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// The Raft log of a cluster that was bootstrapped by etcd 3.5 contains v2 API requests, which the leader
// sends to each new member.
func TestKvdJoinsAClusterBootstrappedByEtcd35(t *testing.T) {
	t.Parallel()
	for _, leader := range []string{"e", "k"} {
		t.Run(leader, func(t *testing.T) {
			t.Parallel()
			dir := filepath.Join(t.TempDir(), "data")
			began := os.DirFS(filepath.Join("..", "..", "internal", "bootstrap", "offline", "testdata", "etcd-3.5"))
			testkit.Must(t, os.CopyFS(dir, began))
			c := oracle.StartCluster(t, binariesOf(t, leader), oracle.ClusterOptions{
				Size: 1, Member: func(_ int, o *oracle.Options) { o.Name, o.DataDir = "n1", dir },
			})
			joins := oracle.Options{Name: "n2", PeerURL: "http://" + testkit.FreeAddress(t), Existing: true, Learner: true}
			joins.Cluster = "n1=" + c.Members[0].PeerURL + ",n2=" + joins.PeerURL
			first := c.Client(t, 0)
			testkit.Retry(t, "a learner is added", func(ctx context.Context) error {
				id := c.Statuses(ctx)[0].GetHeader().GetMemberId()
				if _, err := first.MemberUpdate(ctx, id, []string{c.Members[0].PeerURL}); err != nil {
					return err
				}
				_, err := first.MemberAddAsLearner(ctx, []string{joins.PeerURL})
				if err != nil { // it may have been done before, and not answered in time
					if list, _ := first.MemberList(ctx); list != nil && len(list.Members) == 2 {
						return nil
					}
				}
				return err
			})
			// Do not wait for readiness: the cluster version may still be 3.5, which has no storage version.
			joined := oracle.Launch(t, oracle.Kvd(t), joins)
			c.Members = append(c.Members, joined)
			for _, when := range []string{"is added", "starts again"} {
				testkit.Retry(t, "the new member has the keys when it "+when, func(ctx context.Context) error {
					r, err := c.Client(t, 1).Get(ctx, "b", clientv3.WithSerializable())
					if err == nil && (len(r.Kvs) != 1 || string(r.Kvs[0].Value) != "2") {
						err = fmt.Errorf("it has %v", r.Kvs)
					}
					return err
				})
				joined.Stop()
				joined.Relaunch()
			}
		})
	}
}

// etcd34 returns Debian 12's etcd 3.4.
func etcd34(t *testing.T) oracle.Binary {
	t.Helper()
	return oracle.DebianEtcd(t, "3.4")
}

// etcd35 returns Debian 13's etcd 3.5.16.
func etcd35(t *testing.T) oracle.Binary {
	t.Helper()
	return oracle.DebianEtcd(t, "3.5")
}

// describeData describes all that a member holds: keys now and at revision 5, their hash, leases, users and members.
func describeData(t *testing.T, c *oracle.Cluster, i int) (text string) {
	t.Helper()
	client := c.Client(t, i)
	testkit.Retry(t, "a member reports its data", func(ctx context.Context) error {
		now, err := client.Get(ctx, "", clientv3.WithPrefix())
		if err != nil {
			return err
		}
		then, errThen := client.Get(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(5))
		hash, errHash := client.HashKV(ctx, c.Members[i].ClientURL, now.Header.GetRevision())
		leases, errLeases := client.Leases(ctx)
		users, errUsers := client.UserList(ctx)
		members, errMembers := client.MemberList(ctx)
		if err := cmp.Or(errThen, errHash, errLeases, errUsers, errMembers); err != nil {
			return err
		}
		text = fmt.Sprintln(now.Header.GetClusterId(), now.Header.GetRevision(), now.Kvs, then.Kvs, hash.Hash, len(leases.Leases), users.Users, members.Members)
		return nil
	})
	return text
}

// writeSampleData writes some of everything. What is tried twice does no harm.
func writeSampleData(t *testing.T, client *clientv3.Client) {
	t.Helper()
	for i := range 12 {
		testkit.Retry(t, "a key is put", func(ctx context.Context) error {
			_, err := client.Put(ctx, fmt.Sprint("k", i%4), fmt.Sprint("v", i))
			return err
		})
	}
	testkit.Retry(t, "a key is deleted, and one gets a lease", func(ctx context.Context) error {
		lease, err := client.Grant(ctx, 9999)
		if err == nil {
			_, err = client.Txn(ctx).Then(clientv3.OpDelete("k2"), clientv3.OpPut("leased", "x", clientv3.WithLease(lease.ID))).Commit()
		}
		return err
	})
	testkit.Retry(t, "a user is added", func(ctx context.Context) error {
		_, err := client.UserAdd(ctx, "ann", "password")
		return ignoring(rpctypes.ErrUserAlreadyExist, err)
	})
	testkit.Retry(t, "history is compacted", func(ctx context.Context) error {
		_, err := client.Compact(ctx, 4, clientv3.WithCompactPhysical())
		return ignoring(rpctypes.ErrCompacted, err)
	})
}

func TestMigrationFromEtcd34AllAtOnce(t *testing.T) {
	t.Parallel()
	c := oracle.LaunchCluster(t, []oracle.Binary{etcd34(t)}, oracle.ClusterOptions{Member: func(i int, o *oracle.Options) {
		o.Args = []string{"--bcrypt-cost=4", fmt.Sprint("--snapshot-count=", []int{5, 7, 100000}[i])} // with snapshots of the log, and without
	}})
	writeSampleData(t, c.Client(t, 0))
	for _, m := range c.Members {
		c.WaitPublished(m)
	}
	var before []string
	for i := range c.Members {
		before = append(before, describeData(t, c, i))
	}
	for _, m := range c.Members {
		m.Kill()
		m.Binary = oracle.Kvd(t)
	}
	for _, m := range c.Members {
		m.Relaunch()
	}
	for i := range c.Members {
		if after := describeData(t, c, i); after != before[i] {
			t.Errorf("etcd had\n%s\nand kvd has\n%s", before[i], after)
		}
	}
	writeSampleData(t, c.Client(t, 1))
	checkHashes(t, c)
}

func TestMigrationRejectsV2WritesInTheWAL(t *testing.T) {
	t.Parallel()
	m := oracle.Launch(t, etcd34(t), oracle.Options{Args: []string{"--enable-v2"}})
	putV2(t, m, "/service/leader")
	m.Stop()
	seen := len(m.Log())
	m.Binary, m.Args = oracle.Kvd(t), nil
	m.Relaunch()
	exit, err := m.Wait(oracle.ReadyTimeout)
	if said := m.Log()[seen:]; err != nil || exit.Graceful() || !strings.Contains(said, "v2 API") {
		t.Errorf("%v, %v:\n%s", exit, err, said)
	}
}
