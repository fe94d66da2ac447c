package robust

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// These tests migrate clusters of Debian's etcd 3.4.23 and 3.5.16 to kvd.

// exitConfig is the exit status with which kvd tells systemd not to restart it.
const exitConfig = 78

// launchOldCluster starts a cluster and waits until all its members are published. The old versions
// do not have the readiness endpoints that StartCluster uses.
func launchOldCluster(t *testing.T, bin oracle.Binary, size int, args ...string) *oracle.Cluster {
	t.Helper()
	args = append(args, "--bcrypt-cost=4", "--heartbeat-interval=50", "--election-timeout=500", "--strict-reconfig-check=false")
	c := oracle.LaunchCluster(t, []oracle.Binary{bin}, oracle.ClusterOptions{Size: size, Args: args})
	for _, m := range c.Members {
		c.WaitPublished(m)
		wantClusterVersion(t, m, strings.TrimPrefix(bin.Name, "etcd-"))
	}
	return c
}

// wantClusterVersion waits until the member reports the given cluster version.
func wantClusterVersion(t *testing.T, m *oracle.Member, version string) {
	t.Helper()
	testkit.Retry(t, "the cluster version at "+m.Name, func(ctx context.Context) error {
		_, body, err := m.Get(ctx, "/version")
		if err == nil && !strings.Contains(body, `"etcdcluster":"`+version+`.0"`) {
			err = errors.New(body)
		}
		return err
	})
}

// switchTo kills the members, and then starts another binary on their data directories.
func switchTo(bin oracle.Binary, members ...*oracle.Member) {
	for _, m := range members {
		m.Kill()
		m.Binary = bin
	}
	for _, m := range members {
		m.Relaunch()
	}
}

// launchAdded adds a member through the first member, and starts it without waiting.
func launchAdded(t *testing.T, c *oracle.Cluster, bin oracle.Binary, learner bool) (id uint64) {
	t.Helper()
	o := oracle.Options{
		Name: fmt.Sprint("m", len(c.Members)+1), PeerURL: "http://" + testkit.FreeAddress(t), Existing: true, Args: slices.Clone(c.Args),
	}
	for _, m := range c.Members {
		o.Cluster += m.Name + "=" + m.PeerURL + ","
	}
	o.Cluster += o.Name + "=" + o.PeerURL
	client := c.Client(t, 0)
	add := client.MemberAdd
	if learner {
		add = client.MemberAddAsLearner
	}
	testkit.Retry(t, "a member is added", func(ctx context.Context) error {
		_, err := add(ctx, []string{o.PeerURL})
		return ignoring(rpctypes.ErrPeerURLExist, err)
	})
	// The new member fetches the member list from any of the others.
	for i := range c.Members {
		wantMembers(t, c, i, func(members []*pb.Member) bool {
			at := slices.IndexFunc(members, func(m *pb.Member) bool { return slices.Contains(m.GetPeerURLs(), o.PeerURL) })
			if at >= 0 {
				id = members[at].GetID()
			}
			return at >= 0
		})
	}
	c.Members = append(c.Members, oracle.Launch(t, bin, o))
	return id
}

// growByPromotion adds a learner and promotes it, as kubeadm does. It returns the member's ID.
func growByPromotion(t *testing.T, c *oracle.Cluster, bin oracle.Binary) uint64 {
	t.Helper()
	id, client := launchAdded(t, c, bin, true), c.Client(t, 0)
	c.WaitPublished(c.Members[len(c.Members)-1])
	testkit.Retry(t, "the learner is promoted", func(ctx context.Context) error {
		_, err := client.MemberPromote(ctx, id)
		return ignoring(rpctypes.ErrMemberNotLearner, err)
	})
	return id
}

// wantMembers waits until the member list of member i satisfies ok.
func wantMembers(t *testing.T, c *oracle.Cluster, i int, ok func([]*pb.Member) bool) {
	t.Helper()
	client := c.Client(t, i)
	testkit.Retry(t, "the member list of "+c.Members[i].Name, func(ctx context.Context) error {
		list, err := client.MemberList(ctx, clientv3.WithSerializable())
		if err == nil && !ok(list.Members) {
			err = fmt.Errorf("it is %v", list.Members)
		}
		return err
	})
}

// wantAllVoters waits until member i lists exactly the members of c, as voters with their names and URLs.
func wantAllVoters(t *testing.T, c *oracle.Cluster, i int) {
	t.Helper()
	var want []string
	for _, m := range c.Members {
		want = append(want, fmt.Sprint(m.Name, []string{m.PeerURL}, []string{m.ClientURL}, false))
	}
	wantMembers(t, c, i, func(members []*pb.Member) bool { return slices.Equal(describeMembers(members), want) })
}

// describeMembers returns the name, URLs and learner flag of each member, sorted by name.
func describeMembers(members []*pb.Member) (lines []string) {
	for _, m := range members {
		lines = append(lines, fmt.Sprint(m.GetName(), m.GetPeerURLs(), m.GetClientURLs(), m.GetIsLearner()))
	}
	slices.Sort(lines)
	return lines
}

// putThrough writes a key n times through member i.
func putThrough(t *testing.T, c *oracle.Cluster, i, n int) {
	t.Helper()
	client := c.Client(t, i)
	for range n {
		testkit.Retry(t, "a write through "+c.Members[i].Name, func(ctx context.Context) error {
			_, err := client.Put(ctx, "key", "value")
			return err
		})
	}
}

// putV2 writes a key through the v2 API.
func putV2(t *testing.T, m *oracle.Member, key string) {
	t.Helper()
	testkit.Retry(t, "a key is set by the v2 API", func(ctx context.Context) error {
		r, err := http.NewRequestWithContext(ctx, http.MethodPut, m.ClientURL+"/v2/keys"+key+"?value=a", nil)
		if err != nil {
			return err
		}
		resp, err := http.DefaultClient.Do(r)
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		if resp.StatusCode/100 != 2 {
			return errors.New(resp.Status)
		}
		return nil
	})
}

func TestMigrationAppliesPasswordsThatEtcd34Logged(t *testing.T) {
	t.Parallel()
	c := launchOldCluster(t, etcd34(t), 3)
	putThrough(t, c, 2, 1)
	c.Members[2].Stop() // This member applies the following entries only after the migration.
	client := c.Client(t, 0)
	testkit.Retry(t, "root is added", func(ctx context.Context) error {
		_, errAdd := client.UserAdd(ctx, "root", "old")
		_, errChange := client.UserChangePassword(ctx, "root", "new")
		_, errGrant := client.UserGrantRole(ctx, "root", "root")
		return errors.Join(ignoring(rpctypes.ErrUserAlreadyExist, errAdd), errChange, errGrant)
	})
	testkit.Retry(t, "authentication is enabled", func(ctx context.Context) error {
		_, err := client.AuthEnable(ctx)
		return ignoring(rpctypes.ErrUserEmpty, err) // An earlier attempt has succeeded.
	})
	switchTo(oracle.Kvd(t), c.Members...)

	behind := c.Client(t, 2)
	testkit.Retry(t, "a login with the new password", func(ctx context.Context) error {
		_, err := behind.Authenticate(ctx, "root", "new")
		return err
	})
	if _, err := behind.Get(t.Context(), "key", clientv3.WithSerializable()); !errors.Is(err, rpctypes.ErrUserEmpty) {
		t.Errorf("a read without a login: %v", err)
	}
}

// etcd 3.4 does not store the term of its consistent index, and a snapshot needs that term.
func TestMemberThatNeedsASnapshotCatchesUpAfterAMigrationFromEtcd34(t *testing.T) {
	t.Parallel()
	c := launchOldCluster(t, etcd34(t), 3, "--snapshot-count=10")
	putThrough(t, c, 2, 1)
	c.Members[2].Stop()
	putThrough(t, c, 0, 28)
	c.Members[0].Stop()
	c.Members[1].Stop()
	kvd := oracle.Kvd(t)
	switchTo(kvd, c.Members[2])
	switchTo(kvd, c.Members[:2]...)
	putThrough(t, c, 2, 1)
	for _, m := range c.Members {
		termless := testkit.Value(filepath.Glob(filepath.Join(m.DataDir, "member", "snap", "0000000000000000-*")))(t)
		if len(termless) > 0 {
			t.Errorf("%s has snapshots with term 0: %q", m.Name, termless)
		}
	}
}

func TestKvdDoesNotRunBesideEtcd34(t *testing.T) {
	t.Parallel()
	old, kvd := etcd34(t), oracle.Kvd(t)
	c := launchOldCluster(t, old, 3)
	putThrough(t, c, 0, 1)
	swapped, others := c.Members[2], slices.Clone(c.Members[:2])

	// A member that is switched in place exits, and etcd can take it back.
	switchTo(kvd, swapped)
	swapped.WantFailure(t, exitConfig, "runs etcd 3.4", "offline migration")
	switchTo(old, swapped)
	putThrough(t, c, 2, 1)

	// So does a new member.
	id := launchAdded(t, c, kvd, true)
	c.Members[3].WantFailure(t, exitConfig, "runs etcd 3.4", "offline migration")
	c.Members = c.Members[:3]
	testkit.Retry(t, "the learner is removed", func(ctx context.Context) error {
		_, err := c.Client(t, 0).MemberRemove(ctx, id)
		return ignoring(rpctypes.ErrMemberNotFound, err)
	})

	// If etcd starts after kvd, the two reject each other's connections.
	for _, m := range others {
		m.Kill()
	}
	seen := strings.Count(swapped.Log(), "now serving peer/client/metrics")
	switchTo(kvd, swapped)
	testkit.Eventually(t, "kvd starts", func() bool { return strings.Count(swapped.Log(), "now serving peer/client/metrics") > seen })
	switchTo(old, others...)
	swapped.WaitLog("if the other member runs etcd 3.4 or older")
	putThrough(t, c, 0, 1)
	putThrough(t, c, 1, 1)

	// The offline migration works with a member down, and so does a restart after that member has
	// come back with etcd 3.4.
	others[0].Kill()
	switchTo(kvd, others[1], swapped)
	putThrough(t, c, 1, 1)
	putThrough(t, c, 2, 1)
	swapped.WaitLog("published local member to cluster through raft")
	others[0].Relaunch()
	others[1].WaitLog("if the other member runs etcd 3.4 or older")
	switchTo(kvd, swapped)
	putThrough(t, c, 2, 1)
	if !others[0].Running() {
		t.Error("etcd 3.4 has exited")
	}
	switchTo(kvd, others[0])
	putThrough(t, c, 0, 1)
	wantAllVoters(t, c, 0)
}

func TestKvdDoesNotBootstrapWithEtcd34(t *testing.T) {
	t.Parallel()
	old := etcd34(t)
	late := oracle.Options{Name: "m2", PeerURL: "http://" + testkit.FreeAddress(t)}
	first := oracle.Options{Name: "m1", PeerURL: "http://" + testkit.FreeAddress(t)}
	first.Cluster = "m1=" + first.PeerURL + ",m2=" + late.PeerURL
	late.Cluster = first.Cluster
	oracle.Launch(t, old, first).WaitLog("added member")
	oracle.Launch(t, oracle.Kvd(t), late).WantFailure(t, exitConfig, "runs etcd 3.4", "offline migration")
}

// etcd 3.5.16 stores neither promotions nor changed URLs in its database.
func TestMigrationKeepsTheVotersOfEtcd35(t *testing.T) {
	t.Parallel()
	for name, snapshotCount := range map[string]int{"complete WAL": 100000, "snapshots": 4} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			old := etcd35(t)
			c := launchOldCluster(t, old, 1, fmt.Sprint("--snapshot-count=", snapshotCount))
			growByPromotion(t, c, old)
			id := growByPromotion(t, c, old)
			moved := c.Members[2]
			putThrough(t, c, 2, 1)
			moved.PeerURL = "http://" + testkit.FreeAddress(t)
			testkit.Retry(t, "a peer URL is changed", func(ctx context.Context) error {
				_, err := c.Client(t, 0).MemberUpdate(ctx, id, []string{moved.PeerURL})
				return err
			})
			switchTo(old, moved)
			for i := range c.Members {
				putThrough(t, c, i, 2)
			}
			for _, m := range c.Members {
				m.Stop()
			}

			switchTo(oracle.Kvd(t), c.Members[0])
			c.Members[0].WaitLog("corrected a membership record")
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			if _, err := c.Client(t, 0).Put(ctx, "alone", ""); err == nil {
				t.Fatal("one of three voters acknowledged a write")
			}
			switchTo(oracle.Kvd(t), c.Members[1:]...)
			for i := range c.Members {
				wantAllVoters(t, c, i)
			}
			c.Members[0].Kill()
			putThrough(t, c, 2, 1)
		})
	}
}

// The database in a snapshot from etcd 3.5.16 lists promoted members as learners.
func TestSnapshotOfEtcd35KeepsItsVoters(t *testing.T) {
	t.Parallel()
	old := etcd35(t)
	c := launchOldCluster(t, old, 1, "--snapshot-count=4")
	growByPromotion(t, c, old)
	growByPromotion(t, c, old)
	putThrough(t, c, 0, 6)
	switchTo(old, c.Members...) // After a restart, etcd has no entries from before its last snapshot.
	launchAdded(t, c, oracle.Kvd(t), false)
	c.Members[3].WaitLog("applied snapshot")
	wantAllVoters(t, c, 3)
	switchTo(oracle.Kvd(t), c.Members[3])
	wantAllVoters(t, c, 3)
}

func TestNewMemberLearnsWhatEtcd35Published(t *testing.T) {
	t.Parallel()
	c := launchOldCluster(t, etcd35(t), 1)
	launchAdded(t, c, oracle.Kvd(t), false)
	wantAllVoters(t, c, 1)
	wantClusterVersion(t, c.Members[1], "3.5")
}

// etcdctl 3.4 leaves the former members in the database when it restores a snapshot.
func TestMigrationOfARestoredEtcd34Cluster(t *testing.T) {
	t.Parallel()
	old := etcd34(t)
	etcdctl, err := exec.LookPath(filepath.Join(filepath.Dir(old.Path), "etcdctl-3.4"))
	if err != nil {
		t.Skipf(`%v; on Debian 12, "make other-etcds" downloads it`, err)
	}
	run := func(args ...string) {
		command := exec.CommandContext(t.Context(), etcdctl, args...)
		command.Env = oracle.Environment()
		if out, err := command.CombinedOutput(); err != nil {
			t.Fatalf("etcdctl %q: %v\n%s", args, err, out)
		}
	}
	c := launchOldCluster(t, old, 3)
	putThrough(t, c, 0, 1)
	file := filepath.Join(t.TempDir(), "snapshot.db")
	run("--endpoints="+c.Members[0].ClientURL, "--dial-timeout=1m", "snapshot", "save", file)
	for _, m := range c.Members {
		m.Kill()
		m.DataDir = filepath.Join(t.TempDir(), "restored")
		run("snapshot", "restore", file, "--data-dir="+m.DataDir, "--name="+m.Name, "--initial-cluster="+m.Cluster,
			"--initial-advertise-peer-urls="+m.PeerURL, "--initial-cluster-token=restored")
	}
	switchTo(old, c.Members...)
	for i := range c.Members {
		putThrough(t, c, i, 1)
	}
	for _, m := range c.Members {
		m.Stop()
	}

	switchTo(oracle.Kvd(t), c.Members...)
	for i := range c.Members {
		wantAllVoters(t, c, i)
	}
	putThrough(t, c, 0, 1)

	// The WAL still starts at etcd 3.4's snapshot record, which does not list the members.
	for _, m := range c.Members {
		m.Kill()
	}
	c.Members = c.Members[:1]
	c.Members[0].Args = append(c.Members[0].Args, "--force-new-cluster")
	c.Members[0].Relaunch()
	wantAllVoters(t, c, 0)
}

func TestMigrationRejectsV2Keys(t *testing.T) {
	t.Parallel()
	for name, snapshotCount := range map[string]int{"in an applied entry": 100000, "in a snapshot": 2} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			old := etcd35(t)
			c := launchOldCluster(t, old, 1, "--enable-v2", fmt.Sprint("--snapshot-count=", snapshotCount))
			m := c.Members[0]
			putV2(t, m, "/app/version")
			putThrough(t, c, 0, 8)
			m.Stop()
			args := m.Args
			m.Args = nil
			switchTo(oracle.Kvd(t), m)
			m.WantFailure(t, oracle.AnyStatus, "/app/version", "v2 API")

			// A new member rejects the key, whether it receives the entry or a snapshot.
			m.Args, c.Args = args, nil
			switchTo(old, m)
			launchAdded(t, c, oracle.Kvd(t), true)
			c.Members[1].WaitLog("/app/version")
			putThrough(t, c, 0, 1)
		})
	}
}
