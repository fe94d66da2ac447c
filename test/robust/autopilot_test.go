package robust

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/bootstrap"
	"kvd/internal/cluster/survey"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// shortDeadAfter is long enough that a busy machine does not get a running voter replaced.
const shortDeadAfter = "8s"

func startAutopilotCluster(t *testing.T, binaries ...oracle.Binary) *oracle.Cluster {
	t.Helper()
	return oracle.StartCluster(t, binaries, oracle.ClusterOptions{Size: len(binaries), Member: func(i int, o *oracle.Options) {
		if binaries[i] == oracle.Kvd(t) {
			o.Args = append(o.Args, "--autopilot", "--dead-after="+shortDeadAfter)
		}
	}})
}

func startLearner(t *testing.T, c *oracle.Cluster, args ...string) *oracle.Member {
	t.Helper()
	return c.AddMember(oracle.Kvd(t), oracle.Options{Learner: true, Args: append(args, "--autopilot", "--dead-after="+shortDeadAfter)})
}

// awaitMembers waits until the cluster has exactly these members. A learner's name ends in "*".
func awaitMembers(t *testing.T, client *clientv3.Client, want ...string) map[string]uint64 {
	t.Helper()
	ids := map[string]uint64{}
	testkit.Retry(t, fmt.Sprint("the members are ", want), func(ctx context.Context) error {
		list, err := client.MemberList(ctx)
		if err != nil {
			return err
		}
		var names []string
		for _, m := range list.Members {
			ids[m.Name] = m.ID
			if m.IsLearner {
				m.Name += "*"
			}
			names = append(names, m.Name)
		}
		if !slices.Equal(slices.Sorted(slices.Values(names)), want) {
			return fmt.Errorf("the members are %v", names)
		}
		return nil
	})
	return ids
}

func awaitAnyLog(t *testing.T, text string, members ...*oracle.Member) {
	t.Helper()
	testkit.Eventually(t, "a member logs: "+text, func() bool {
		return slices.ContainsFunc(members, func(m *oracle.Member) bool { return strings.Contains(m.Log(), text) })
	})
}

func grantLease(t *testing.T, client *clientv3.Client, id, ttl int64) {
	t.Helper()
	testkit.Retry(t, "the lease is granted", func(ctx context.Context) error {
		return ignoring(rpctypes.ErrLeaseExist, errOf(pb.NewLeaseClient(client.ActiveConnection()).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: id, TTL: ttl})))
	})
}

func TestSpareReplacesADeadVoter(t *testing.T) {
	t.Parallel()
	kvd := oracle.Kvd(t)
	c := startAutopilotCluster(t, kvd, kvd, kvd)
	client := c.Client(t, 0)
	spare := startLearner(t, c, "--spare")
	startLearner(t, c) // The spare does not count toward max-learners.
	testkit.Retry(t, "a second ordinary learner is rejected", func(ctx context.Context) error {
		if _, err := client.MemberAddAsLearner(ctx, []string{"http://" + testkit.FreeAddress(t)}); !errors.Is(err, rpctypes.ErrTooManyLearners) {
			return fmt.Errorf("got %w", err)
		}
		return nil
	})
	c.Members[1].Stop()
	c.Members[1].Restart() // It starts although the cluster has two learners.
	testkit.Eventually(t, "status and doctor tell the spare from the learner", func() bool {
		status, _ := oracle.Kvctl(t).Run(t, "status", "-w", "json", "--endpoints="+c.Members[0].ClientURL)
		doctor, _ := oracle.Kvctl(t).Run(t, "doctor", "--endpoints="+c.Members[0].ClientURL)
		return strings.Count(status, `"spare"`) == 1 && strings.Contains(doctor, "m5 is a learner") && !strings.Contains(doctor, "m4 is a learner") &&
			!strings.Contains(doctor, "m4 reports")
	})

	grantLease(t, client, int64(survey.RestartLockLease), 3600)
	c.Members[2].Kill()
	awaitAnyLog(t, "m3 is down; waiting for the restart lock", c.Members[:2]...)
	awaitMembers(t, client, "m1", "m2", "m3", "m4*", "m5*")
	testkit.Retry(t, "the restart lock is released", func(ctx context.Context) error {
		return ignoring(rpctypes.ErrLeaseNotFound, errOf(client.Revoke(ctx, clientv3.LeaseID(survey.RestartLockLease))))
	})
	awaitMembers(t, client, "m1", "m2", "m4", "m5*")
	testkit.Retry(t, "the intent is cleared", func(ctx context.Context) error {
		leases, err := client.Leases(ctx)
		if err == nil && len(leases.Leases) > 0 {
			return fmt.Errorf("the leases are %v", leases.Leases)
		}
		return err
	})

	c.Members[2].Relaunch()
	c.Members[2].WaitExit()
	testkit.Contains(t, c.Members[2].Log(), "autopilot has replaced it with a spare")

	// The promoted spare still has --spare, and forms a quorum with one other voter.
	spare.Stop()
	spare.Restart()
	c.Members[1].Kill()
	testkit.Retry(t, "a write succeeds", func(ctx context.Context) error { return errOf(client.Put(ctx, "k", "v")) })
	awaitAnyLog(t, "m2 is down; there is no spare", c.Members[0], spare)
}

func TestAutopilotKeepsADeadVoterIfOnlyCopiesConfirmTheData(t *testing.T) {
	t.Parallel()
	kvd := oracle.Kvd(t)
	c := startAutopilotCluster(t, kvd, kvd, kvd)
	client := c.Client(t, 0)
	startLearner(t, c, "--spare")
	copied, dead := c.Members[1], c.Members[2]
	for _, m := range c.Members[:2] {
		awaitFile(t, filepath.Join(m.DataDir, "member/kvd/roles.json"), fmt.Sprint(awaitMembers(t, client, "m1", "m2", "m3", "m4*")["m3"]))
	}
	dead.Kill()
	copied.Stop()
	marker := filepath.Join(copied.DataDir, "member/kvd/unverified-copy")
	testkit.Must(t, os.WriteFile(marker, []byte("1"), 0o600)) // It has received a snapshot.
	copied.Restart()
	awaitAnyLog(t, "m3 is down, but may have the only intact data", c.Members[:2]...)
	awaitMembers(t, client, "m1", "m2", "m3", "m4*")

	dead.Restart()
	testkit.Eventually(t, "the copy is confirmed", func() bool {
		_, err := os.Stat(marker)
		return errors.Is(err, os.ErrNotExist)
	})
}

func TestSpareDoesNotBlockARejoin(t *testing.T) {
	t.Parallel()
	kvd := oracle.Kvd(t)
	c := oracle.StartCluster(t, []oracle.Binary{kvd}, oracle.ClusterOptions{Args: []string{"--autopilot"}})
	c.AddMember(kvd, oracle.Options{Learner: true, Args: []string{"--spare"}})
	client, lost := c.Client(t, 0), c.Members[2]
	old := awaitMembers(t, client, "m1", "m2", "m3", "m4*")["m3"]
	lost.Kill()
	testkit.Must(t, os.RemoveAll(lost.DataDir))
	testkit.Retry(t, "the member rejoins", func(context.Context) error {
		out, err := kvd.Run(t, "member", "rejoin", "--yes", "--autopilot", "--name", lost.Name, "--data-dir", lost.DataDir,
			"--initial-cluster", lost.Cluster, "--listen-peer-urls", lost.PeerURL, "--initial-advertise-peer-urls", lost.PeerURL)
		if err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		return nil
	})
	lost.Relaunch()
	if awaitMembers(t, client, "m1", "m2", "m3", "m4*")["m3"] == old {
		t.Error("the member has its old ID")
	}
}

// The test leaves the state behind that a leader leaves if it crashes after the removal.
func TestLeaderFinishesAnInterruptedReplacement(t *testing.T) {
	t.Parallel()
	c := startAutopilotCluster(t, oracle.Kvd(t))
	client := c.Client(t, 0)
	voter := member.ID(awaitMembers(t, client, "m1")["m1"])
	grantLease(t, client, int64(survey.VacancyLease), int64(survey.SpareRecord([]member.ID{voter})))
	c.Members[0].Kill()
	c.Members[0].Restart()
	c.Members[0].WaitLog("a dead voter was removed, but no spare is running")
	startLearner(t, c, "--spare")
	awaitMembers(t, client, "m1", "m2")
}

func TestAutopilotNamesAnEtcdVoterThatCannotConfirmADeath(t *testing.T) {
	t.Parallel()
	c := startAutopilotCluster(t, oracle.Kvd(t), oracle.Etcd(t), oracle.Kvd(t))
	startLearner(t, c, "--spare")
	c.MoveLeader(1)
	c.Members[2].Kill()
	testkit.Eventually(t, "m1 names the leader", func() bool {
		c.MoveLeader(1)
		return strings.Contains(c.Members[0].Log(), "the leader m2 runs etcd")
	})
	testkit.Eventually(t, "m1 names the voter", func() bool {
		c.MoveLeader(0)
		return strings.Contains(c.Members[0].Log(), "m2 cannot confirm that")
	})
	awaitMembers(t, c.Client(t, 0), "m1", "m2", "m3", "m4*")
}

func TestSpareTakesOverFromASignerBesideATieBreaker(t *testing.T) {
	t.Parallel()
	one := &managed{Host: oracle.NewHost(t, "one", fmt.Sprintf("dead-after = %q", shortDeadAfter)), t: t}
	one.KvdCluster("create", "--autopilot")
	one.Launch()
	one.WaitReady()
	join := func(name string, flags ...string) (*managed, string) {
		h := &managed{Host: oracle.NewHost(t, name), t: t}
		command := append([]string{"join", token.FindString(one.KvdCluster("create", "--autopilot"))}, flags...)
		h.KvdCluster(command...)
		h.Launch()
		testkit.Retry(t, "the local socket exists", func(context.Context) error { return errOf(os.Stat(h.Socket())) })
		return h, h.KvdCluster(command...)
	}
	spare, said := join("spare", "--spare")
	testkit.Contains(t, said, "This host is a spare.")
	testkit.Contains(t, testkit.Read(t, spare.ClusterFile()), "autopilot = true", `dead-after = "8s"`)
	small, said := join("small", "--tie-breaker")
	testkit.Contains(t, said, "This host is a tie-breaker.")
	two, _ := join("two")
	awaitSigners(t, []*managed{one, two, small}, 3)
	awaitSigners(t, []*managed{spare}, 0)
	testkit.Eventually(t, "the endpoints for clients are those of the main hosts", func() bool {
		flags, err := one.Kvctl("client-certificate", "app", "--for=etcdctl", "--dir="+t.TempDir())
		return err == nil && strings.Contains(flags, ":"+two.ClientPort) && !strings.Contains(flags, ":"+small.ClientPort)
	})

	two.Kill()
	awaitSigners(t, []*managed{spare}, 1)
}

// Only the spare can help the wiped member, and it must not count itself toward max-learners.
func TestSpareHelpsWithAnAutoRejoin(t *testing.T) {
	t.Parallel()
	kvd := oracle.Kvd(t)
	c := oracle.StartCluster(t, []oracle.Binary{kvd}, oracle.ClusterOptions{Args: []string{"--autopilot"}})
	spare := c.AddMember(kvd, oracle.Options{Learner: true, Args: []string{"--spare", "--auto-rejoin"}})
	client, lost := c.Client(t, 0), c.Members[2]
	old := awaitMembers(t, client, "m1", "m2", "m3", "m4*")["m3"]
	lost.Kill()
	testkit.Must(t, os.RemoveAll(lost.DataDir))
	lost.Args = append(slices.Clone(lost.Args), "--auto-rejoin")
	lost.Relaunch()
	spare.WaitLog(fmt.Sprintf("its member %x was replaced", old))
	awaitMembers(t, client, "m1", "m2", "m3", "m4*")
}

func TestAReplacementWithTheBuiltInCAKeepsTheRole(t *testing.T) {
	t.Parallel()
	hosts := newManagedCluster(t)
	one, three := hosts[0], hosts[2]
	invite := func() string { return token.FindString(one.MustKvctl("cluster", "invite")) }
	promotes := func(h *oracle.Host) bool { return testkit.Value(bootstrap.ReadRejoin(h.DataFile("")))(t).Promote }

	// A spare that is replaced without --spare stays a spare, also if the command is repeated.
	spare := oracle.NewHost(t, "spare")
	spare.KvdCluster("join", invite(), "--spare")
	for range 2 {
		testkit.Must(t, os.RemoveAll(spare.DataFile("")))
		spare.KvdCluster("join", invite())
		if promotes(spare) {
			t.Fatal("the spare is to be promoted")
		}
	}
	one.removeMember(testkit.Value(bootstrap.ReadRejoin(spare.DataFile("")))(t).Member.String())

	// A spare does not replace a voter.
	three.Kill()
	fresh, word := oracle.NewHost(t, "three"), invite()
	testkit.Retry(t, "the join is rejected", func(context.Context) error {
		out, err := oracle.Kvd(t).Run(t, "cluster", "join", word, "--spare", "--config-file="+fresh.ConfigFile, "--name=three", "--address="+fresh.IP,
			"--peer-port="+fresh.PeerPort, "--client-port="+fresh.ClientPort, "--no-start", "--yes")
		if err == nil {
			t.Fatalf("a spare has replaced the voter: %s", out)
		}
		if !strings.Contains(out, "omit --spare to take its place") {
			return fmt.Errorf("%w: %s", err, out)
		}
		return nil
	})
}
