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

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// startSelfHealing starts a cluster whose kvd members have auto-rejoin and the given flags, and
// writes the key "k".
func startSelfHealing(t *testing.T, binaries []oracle.Binary, flags ...string) *oracle.Cluster {
	t.Helper()
	c := oracle.StartCluster(t, binaries, oracle.ClusterOptions{Size: len(binaries), Member: func(i int, o *oracle.Options) {
		if binaries[i].Name != "etcd" {
			o.Args = append(append(o.Args, "--auto-rejoin"), flags...)
		}
	}})
	putKey(t, c.Client(t, 0))
	return c
}

func putKey(t *testing.T, client *clientv3.Client) {
	t.Helper()
	testkit.Retry(t, "a write", func(ctx context.Context) error {
		_, err := client.Put(ctx, "k", "v")
		return err
	})
}

func kvdMembers(t *testing.T, n int) []oracle.Binary {
	t.Helper()
	return slices.Repeat([]oracle.Binary{oracle.Kvd(t)}, n)
}

// listed returns the record of a member, as client sees it.
func listed(ctx context.Context, client *clientv3.Client, m *oracle.Member) (*pb.Member, error) {
	list, err := client.MemberList(ctx)
	if err != nil {
		return nil, err
	}
	at := slices.IndexFunc(list.Members, func(other *pb.Member) bool { return other.GetName() == m.Name })
	if at < 0 {
		return nil, fmt.Errorf("%s is not among %v", m.Name, list.Members)
	}
	return list.Members[at], nil
}

func listedID(t *testing.T, client *clientv3.Client, m *oracle.Member) (id uint64) {
	t.Helper()
	testkit.Retry(t, "the ID of "+m.Name, func(ctx context.Context) error {
		found, err := listed(ctx, client, m)
		id = found.GetID()
		return err
	})
	return id
}

// awaitReplaced waits until m has an ID other than old, and the given role.
func awaitReplaced(t *testing.T, client *clientv3.Client, m *oracle.Member, old uint64, learner bool) {
	t.Helper()
	testkit.Retry(t, "the replacement of "+m.Name, func(ctx context.Context) error {
		found, err := listed(ctx, client, m)
		if err == nil && (found.GetID() == old || found.GetIsLearner() != learner) {
			err = fmt.Errorf("it is %v", found)
		}
		return err
	})
}

// awaitKey waits until a linearizable read of "k" returns the value that putKey wrote.
func awaitKey(t *testing.T, client *clientv3.Client) {
	t.Helper()
	testkit.Retry(t, "the value of k", func(ctx context.Context) error {
		got, err := client.Get(ctx, "k")
		if err == nil && (len(got.Kvs) != 1 || string(got.Kvs[0].Value) != "v") {
			t.Fatalf("the member serves %v", got.Kvs)
		}
		return err
	})
}

func wipe(t *testing.T, m *oracle.Member) {
	t.Helper()
	m.Kill()
	testkit.Must(t, os.RemoveAll(m.DataDir))
}

func TestAWipedMemberRejoinsWithPeerTLSAndAuthentication(t *testing.T) {
	t.Parallel()
	ca := testkit.NewCA(t)
	cert := ca.Issue("peer", testkit.Hosts("127.0.0.1"))
	c := oracle.StartCluster(t, kvdMembers(t, 3), oracle.ClusterOptions{
		Args: []string{
			"--auto-rejoin", "--peer-client-cert-auth", "--peer-cert-file=" + cert.CertFile, "--peer-key-file=" + cert.KeyFile,
			"--peer-trusted-ca-file=" + ca.CertFile, "--bcrypt-cost=4",
		},
		Member: func(_ int, o *oracle.Options) { o.PeerURL = strings.Replace(o.PeerURL, "http:", "https:", 1) },
	})
	good, bad := c.Client(t, 0), c.Members[2]
	putKey(t, good)
	old := listedID(t, good, bad)
	endpoint := "--endpoints=" + c.Members[0].ClientURL
	for _, command := range []string{"user add root:secret", "user grant-role root root", "auth enable"} {
		testkit.Retry(t, command, func(context.Context) error {
			out, err := oracle.Kvctl(t).Run(t, append([]string{endpoint}, strings.Fields(command)...)...)
			if strings.Contains(out, "already exists") || strings.Contains(out, "user name is empty") {
				return nil // An attempt that timed out has succeeded.
			}
			return err
		})
	}
	login := func(m *oracle.Member) *clientv3.Client {
		var client *clientv3.Client
		testkit.Retry(t, "a login at "+m.Name, func(context.Context) (err error) {
			client, err = clientv3.New(clientv3.Config{Endpoints: []string{m.ClientURL}, Username: "root", Password: "secret", DialTimeout: 10 * time.Second, Logger: zap.NewNop()})
			return err
		})
		t.Cleanup(func() { client.Close() })
		return client
	}
	good = login(c.Members[0])

	wipe(t, bad)
	bad.Relaunch()
	awaitReplaced(t, good, bad, old, false)
	awaitKey(t, login(bad))
	testkit.Contains(t, bad.Log(), "auto-rejoin: this member had no data, and has rejoined the cluster")

	// The limit of once an hour holds even though the host has lost every file.
	second := listedID(t, good, bad)
	wipe(t, bad)
	testkit.Must(t, os.RemoveAll(bad.DataDir+"-rejoin"))
	bad.Relaunch()
	bad.WaitLog("is not replaced again before")
	testkit.Eventually(t, "another member reports the reason", func() bool {
		return strings.Contains(c.Members[0].Log()+c.Members[1].Log(), "m3 has no usable data, and reports: this member was already replaced")
	})
	if now := listedID(t, good, bad); now != second {
		t.Errorf("member %x was replaced with %x", second, now)
	}
}

func TestDamagedMembersRejoinAndKeepTheirOldData(t *testing.T) {
	t.Parallel()
	c := startSelfHealing(t, kvdMembers(t, 3), "--auto-rejoin-interval=0s", "--corrupt-check-time=1s")
	good, bad := c.Client(t, 0), c.Members[2]
	flags := bad.Args
	for i, damage := range []func(){
		func() { // The database cannot be opened.
			testkit.Must(t, os.WriteFile(filepath.Join(bad.DataDir, "member", "snap", "db"), []byte(strings.Repeat("x", 1<<16)), 0o600))
		},
		func() { // The member serves until the periodic check raises an alarm.
			corruptValue(t, bad)
			bad.Args = append(slices.Clone(flags), "--feature-gates=InitialCorruptCheck=false")
		},
	} {
		old := listedID(t, good, bad)
		bad.Stop()
		damage()
		bad.Relaunch()
		awaitReplaced(t, good, bad, old, false)
		awaitKey(t, c.Client(t, 2)) // A CORRUPT alarm would reject this read.
		if aside := testkit.Value(filepath.Glob(filepath.Join(bad.DataDir, "member.bad-*", "snap", "db")))(t); len(aside) != i+1 {
			t.Fatalf("after %d replacements, the old databases are %v", i+1, aside)
		}
	}
	testkit.Contains(t, bad.Log(), "is corrupt", "this member has a CORRUPT alarm")
}

func TestTwoWipedMembersDoNotBootstrapASecondCluster(t *testing.T) {
	t.Parallel()
	c := startSelfHealing(t, kvdMembers(t, 3))
	keeper, late, wiped := c.Members[0], c.Members[1], c.Members[2]
	old := listedID(t, c.Client(t, 0), wiped)
	keeper.Kill()
	late.Kill()
	testkit.Must(t, os.Rename(late.DataDir, late.DataDir+".volume"))
	wipe(t, wiped)
	for _, m := range []*oracle.Member{late, wiped} {
		testkit.Must(t, os.RemoveAll(m.DataDir+"-rejoin"))
		m.Relaunch()
	}
	wiped.WaitLog("has confirmed that it has no data (m1 does not respond, m2 has no data)")
	keeper.Relaunch()
	wiped.WaitLog("have not confirmed a quorum without this one (m1 is running, m2 has no data)")

	// Mounting the volume restores quorum, without a restart.
	testkit.Must(t, os.Rename(late.DataDir+".volume", late.DataDir))
	awaitReplaced(t, c.Client(t, 0), wiped, old, false)
	awaitKey(t, c.Client(t, 2))
}

func TestMembersWhoseVolumesAreAllMissingDoNotBootstrapAgain(t *testing.T) {
	t.Parallel()
	c := startSelfHealing(t, kvdMembers(t, 3))
	for _, m := range c.Members {
		awaitRecord(t, m)
	}
	for _, m := range c.Members {
		m.Kill()
		testkit.Must(t, os.Rename(m.DataDir, m.DataDir+".volume"))
	}
	for _, m := range c.Members {
		m.Relaunch()
	}
	c.Members[0].WaitLog("so it does not bootstrap a new one (m2 has lost its data, m3 has lost its data)")
	for _, m := range c.Members {
		m.Kill()
		testkit.Must(t, os.Rename(m.DataDir+".volume", m.DataDir))
		m.Relaunch()
	}
	awaitKey(t, c.Client(t, 0))
}

// awaitRecord waits until m has stored the record of a cluster of three.
func awaitRecord(t *testing.T, m *oracle.Member) {
	t.Helper()
	testkit.Eventually(t, "the record of "+m.Name, func() bool {
		text, err := os.ReadFile(filepath.Join(m.DataDir+"-rejoin", "member.json"))
		return err == nil && strings.Count(string(text), `"peer-urls"`) == 3
	})
}

func TestAWipedMemberWithANewAddressWaitsForTheCommand(t *testing.T) {
	t.Parallel()
	c := startSelfHealing(t, kvdMembers(t, 3))
	good, moved := c.Client(t, 0), c.Members[2]
	old, url := listedID(t, good, moved), "http://"+testkit.FreeAddress(t)
	awaitRecord(t, moved)
	wipe(t, moved)
	moved.Cluster, moved.PeerURL = strings.Replace(moved.Cluster, moved.PeerURL, url, 1), url
	moved.Relaunch()
	moved.WaitLog("if it should replace that member, run 'kvd member rejoin'")
	if now := listedID(t, good, moved); now != old {
		t.Fatalf("member %x was replaced with %x", old, now)
	}
	moved.Binary.MustRun(t, "member", "rejoin", "--yes", "--name="+moved.Name, "--data-dir="+moved.DataDir,
		"--initial-advertise-peer-urls="+url, "--initial-cluster="+moved.Cluster)
	awaitReplaced(t, good, moved, old, false)
	awaitKey(t, c.Client(t, 2))
	if _, err := good.MemberRemove(t.Context(), old); err == nil {
		t.Error("the old member was still in the cluster")
	}
}

func TestTwoOfFiveMembersRejoinAtOnce(t *testing.T) {
	t.Parallel()
	c := startSelfHealing(t, kvdMembers(t, 5))
	good, first, second := c.Client(t, 0), c.Members[3], c.Members[4]
	firstID, secondID := listedID(t, good, first), listedID(t, good, second)
	first.Kill()
	testkit.Must(t, os.Rename(first.DataDir, first.DataDir+".volume"))
	wipe(t, second)
	first.Relaunch()
	second.Relaunch()
	awaitReplaced(t, good, first, firstID, false)
	awaitReplaced(t, good, second, secondID, false)
	awaitKey(t, c.Client(t, 3))
	awaitKey(t, c.Client(t, 4))

	// Old data that turns up after the replacement is rejected, and left in place.
	wipe(t, first)
	testkit.Must(t, os.Rename(first.DataDir+".volume", first.DataDir))
	first.Relaunch()
	first.WaitExit()
	testkit.Contains(t, first.Log(), "has been permanently removed")
	if !exists(filepath.Join(first.DataDir, "member", "snap", "db")) {
		t.Error("the old data was moved")
	}
}

func TestAutoRejoinAmongEtcdMembers(t *testing.T) {
	t.Parallel()
	c := startSelfHealing(t, []oracle.Binary{oracle.Etcd(t), oracle.Kvd(t), oracle.Kvd(t)}, "--auto-rejoin-interval=0s")
	good, helper, bad := c.Client(t, 0), c.Members[1], c.Members[2]
	old := listedID(t, good, bad)
	wipe(t, bad)
	helper.Stop()
	flags := helper.Args
	helper.Args = nil
	helper.Restart()
	bad.Relaunch()
	bad.WaitLog("no running member can change the membership for this one (m1 runs etcd")

	helper.Stop()
	helper.Args = flags
	helper.Restart()
	awaitReplaced(t, good, bad, old, false)
	awaitKey(t, c.Client(t, 2))
}

func TestAWipedLearnerStaysALearnerAndARemovedOneStaysOut(t *testing.T) {
	t.Parallel()
	c := startSelfHealing(t, kvdMembers(t, 1), "--auto-rejoin-interval=0s")
	c.Args = c.Members[0].Args
	good, learner := c.Client(t, 0), c.AddMember(oracle.Kvd(t), oracle.Options{Learner: true})
	old := listedID(t, good, learner)
	wipe(t, learner)
	learner.Relaunch()
	awaitReplaced(t, good, learner, old, true)
	learner.WaitLog("this member has joined the cluster")

	id := listedID(t, good, learner)
	if found := testkit.Value(listed(t.Context(), good, learner))(t); !found.GetIsLearner() {
		t.Fatal("the learner was promoted")
	}
	wipe(t, learner)
	testkit.Value(good.MemberRemove(t.Context(), id))(t)
	learner.Relaunch()
	learner.WaitLog("so it stays out")
}

func TestAVoterAndASpareKeepTheirRolesWhenTheyRejoin(t *testing.T) {
	t.Parallel()
	c := startSelfHealing(t, kvdMembers(t, 3), "--autopilot")
	c.Args = c.Members[0].Args
	good, spare := c.Client(t, 0), c.AddMember(oracle.Kvd(t), oracle.Options{Learner: true, Args: []string{"--spare"}})
	for _, m := range []*oracle.Member{spare, c.Members[2]} { // The spare must not use up max-learners.
		old := listedID(t, good, m)
		wipe(t, m)
		m.Relaunch()
		awaitReplaced(t, good, m, old, m == spare)
	}
	awaitReplaced(t, good, spare, 0, true)
}

// TestTimeToRejoin measures how long a wiped member takes to vote again. It is too heavy for CI.
func TestTimeToRejoin(t *testing.T) {
	megabytes := testkit.Number(t, "KVD_TEST_REJOIN_MB", 0)
	if megabytes == 0 {
		testkit.SkipExpected(t, "make ci SUITE=load/rejoin-time runs it")
	}
	c := startSelfHealing(t, kvdMembers(t, 3))
	good, bad := c.Client(t, 0), c.Members[2]
	value := clientv3.OpPut("", strings.Repeat("v", 10_000))
	for i := range megabytes {
		puts := slices.Repeat([]clientv3.Op{value}, 100)
		for j := range puts {
			puts[j].WithKeyBytes(fmt.Appendf(nil, "key/%d/%d", i, j))
		}
		testkit.Value(good.Txn(t.Context()).Then(puts...).Commit())(t)
	}
	old := listedID(t, good, bad)
	c.MoveLeader(2)
	wipe(t, bad)
	began := time.Now()
	bad.Relaunch()
	awaitReplaced(t, good, bad, old, false)
	took := time.Since(began)
	t.Logf("with %d MB, the wiped leader votes again after %v", megabytes, took.Round(100*time.Millisecond))
	if megabytes <= 100 && took > 20*time.Second {
		t.Error("the limit is 20 s")
	}
}
