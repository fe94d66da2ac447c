package compat

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	bolt "go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// withFaultyMember are clusters whose last member is kvd's, and goes wrong.
func withFaultyMember(t *testing.T, run func(t *testing.T, c *oracle.Cluster, bad *oracle.Member, good *clientv3.Client)) {
	t.Parallel()
	for name, make := range map[string]func() []oracle.Binary{
		"among kvd's":  func() []oracle.Binary { return []oracle.Binary{oracle.Kvd(t)} },
		"among etcd's": func() []oracle.Binary { return []oracle.Binary{oracle.Etcd(t), oracle.Etcd(t), oracle.Kvd(t)} },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := oracle.StartCluster(t, make(), oracle.ClusterOptions{Size: 3, Args: []string{
				"--corrupt-check-time=1s", "--election-timeout=5000", // an election would hide what a member has lost
			}})
			good := c.Client(t, 0)
			for i := range 20 {
				mustPut(t, good, fmt.Sprint("k", i), "v")
			}
			run(t, c, c.Members[2], good)
		})
	}
}

// corruptValue changes one byte of the newest value in a database.
func corruptValue(t *testing.T, m *oracle.Member) {
	t.Helper()
	db, err := bolt.Open(filepath.Join(m.DataDir, "member", "snap", "db"), 0o600, &bolt.Options{Timeout: 5 * time.Second})
	testkit.Must(t, err)
	defer db.Close()
	err = db.Update(func(tx *bolt.Tx) error {
		b := tx.Bucket([]byte("key"))
		k, v := b.Cursor().Last()
		spoilt := append([]byte(nil), v...)
		spoilt[len(spoilt)-1] ^= 1
		return b.Put(append([]byte(nil), k...), spoilt)
	})
	testkit.Must(t, err)
}

// wantUnfitExit waits for the exit of a member that must be replaced.
func wantUnfitExit(t *testing.T, m *oracle.Member, said string) {
	t.Helper()
	exit := m.WaitExit()
	if exit.ExitCode() != 65 || !strings.Contains(m.Log(), said) || strings.Contains(m.Log(), "goroutine ") {
		t.Fatalf("it ended with %s and without %q, or with a trace", exit, said)
	}
}

// rejoin replaces a member that is stopped, starts it, and waits until it is as
// good as the others.
func rejoin(t *testing.T, m *oracle.Member, good *clientv3.Client) {
	t.Helper()
	out := m.Binary.MustRun(t, "member", "rejoin", "--yes", "--name="+m.Name, "--data-dir="+m.DataDir,
		"--listen-client-urls="+m.ClientURL, "--advertise-client-urls="+m.ClientURL,
		"--listen-peer-urls="+m.PeerURL, "--initial-advertise-peer-urls="+m.PeerURL)
	t.Log(out)
	m.Restart() // with the options that it was bootstrapped with
	waitForVoters(t, good)
	mustPut(t, good, "after", "v")
	testkit.Retry(t, "equal hashes", func(ctx context.Context) error {
		first, err := good.HashKV(ctx, good.Endpoints()[0], 0)
		if err != nil {
			return err
		}
		second, err := good.HashKV(ctx, m.ClientURL, first.Header.Revision)
		if err != nil {
			return err
		}
		if first.Hash != second.Hash {
			return fmt.Errorf("%d and %d", first.Hash, second.Hash)
		}
		return nil
	})
	testkit.Eventually(t, "kvd-rejoin.json is removed", func() bool { return !exists(filepath.Join(m.DataDir, "kvd-rejoin.json")) })
	if aside, err := filepath.Glob(filepath.Join(m.DataDir, "member.bad-*")); err != nil || len(aside) != 1 {
		t.Errorf("set aside are %v, %v", aside, err)
	}
}

// waitForVoters waits until no member is a learner.
func waitForVoters(t *testing.T, c *clientv3.Client) {
	t.Helper()
	testkit.Retry(t, "all members vote", func(ctx context.Context) error {
		list, err := c.MemberList(ctx)
		if err == nil && slices.ContainsFunc(list.Members, (*pb.Member).GetIsLearner) {
			err = fmt.Errorf("the members are %v", list.Members)
		}
		return err
	})
}

func TestMemberWithDivergedDataFailsToStartAndRejoins(t *testing.T) {
	withFaultyMember(t, func(t *testing.T, _ *oracle.Cluster, bad *oracle.Member, good *clientv3.Client) {
		bad.Stop()
		corruptValue(t, bad)
		bad.Relaunch()
		wantUnfitExit(t, bad, "this member's data differs from that of most members")
		rejoin(t, bad, good)
	})
}

func TestMemberWithAnOldCopyOfItsDataExitsAndRejoins(t *testing.T) {
	withFaultyMember(t, func(t *testing.T, _ *oracle.Cluster, bad *oracle.Member, good *clientv3.Client) {
		bad.Stop()
		old := filepath.Join(t.TempDir(), "old")
		testkit.Must(t, os.CopyFS(old, os.DirFS(bad.DataDir)))
		bad.Restart()
		for i := range 20 {
			mustPut(t, good, fmt.Sprint("late", i), "v")
		}
		testkit.Retry(t, "the member to have all", func(ctx context.Context) error {
			first, err := good.Status(ctx, good.Endpoints()[0])
			if err != nil {
				return err
			}
			last, err := good.Status(ctx, bad.ClientURL)
			if err == nil && last.Header.Revision != first.Header.Revision {
				err = fmt.Errorf("it is at %d of %d", last.Header.Revision, first.Header.Revision)
			}
			return err
		})
		bad.Kill()
		testkit.Must(t, os.RemoveAll(bad.DataDir))
		testkit.Must(t, os.CopyFS(bad.DataDir, os.DirFS(old)))
		bad.Relaunch()
		wantUnfitExit(t, bad, "this member's WAL has lost acknowledged entries")
		rejoin(t, bad, good)
	})
}

func TestCorruptMemberStopsTheClusterUntilItRejoins(t *testing.T) {
	withFaultyMember(t, func(t *testing.T, c *oracle.Cluster, bad *oracle.Member, good *clientv3.Client) {
		bad.Stop()
		corruptValue(t, bad)
		bad.Args = append(bad.Args, "--feature-gates=InitialCorruptCheck=false")
		bad.Restart()
		id := uint64(0)
		testkit.Retry(t, "the alarm", func(ctx context.Context) error {
			alarms, err := good.AlarmList(ctx)
			if err != nil || len(alarms.Alarms) == 0 {
				return fmt.Errorf("%v, %w", alarms, err)
			}
			if a := alarms.Alarms[0]; a.Alarm != pb.AlarmType_CORRUPT || len(alarms.Alarms) > 1 {
				t.Fatalf("alarms are %v", alarms.Alarms)
			}
			id = alarms.Alarms[0].MemberID
			return nil
		})
		status, err := good.Status(t.Context(), bad.ClientURL)
		if err != nil || status.Header.MemberId != id {
			t.Fatalf("alarmed is %x; the bad one is %v, %v", id, status, err)
		}
		if _, err := good.Put(t.Context(), "k", "v"); err == nil || !strings.Contains(err.Error(), "corrupt cluster") {
			t.Errorf("a put: %v", err)
		}
		bad.WaitLog("this member's data differs from the other members'")
		bad.Stop()
		rejoin(t, bad, good)
	})
}

// With authentication enabled, the member becomes a voter without an operator.
func TestMemberRejoinsAClusterWithUsers(t *testing.T) {
	t.Parallel()
	c := oracle.StartCluster(t, []oracle.Binary{oracle.Kvd(t)}, oracle.ClusterOptions{Size: 3, Args: []string{"--bcrypt-cost=4"}})
	ctx, cancel := context.WithTimeout(t.Context(), oracle.SettleTimeout)
	defer cancel()
	good := c.Client(t, 0)
	testkit.Value(good.UserAdd(ctx, "root", "pw"))(t)
	testkit.Value(good.UserGrantRole(ctx, "root", "root"))(t)
	testkit.Value(good.AuthEnable(ctx))(t)
	root := oracle.NewClient(t, clientv3.Config{Endpoints: good.Endpoints(), Username: "root", Password: "pw"})
	m := c.Members[2]
	m.Stop()
	m.Binary.MustRun(t, "member", "rejoin", "--yes", "--user=root:pw", "--name="+m.Name, "--data-dir="+m.DataDir,
		"--listen-client-urls="+m.ClientURL, "--advertise-client-urls="+m.ClientURL,
		"--listen-peer-urls="+m.PeerURL, "--initial-advertise-peer-urls="+m.PeerURL)
	m.Restart()
	waitForVoters(t, root)
}
