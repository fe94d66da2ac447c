package robust

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// startWithArgs starts a cluster in which each member has flags of its own.
func startWithArgs(t *testing.T, kinds string, args ...string) *oracle.Cluster {
	t.Helper()
	return oracle.StartCluster(t, binariesOf(t, kinds), oracle.ClusterOptions{Member: func(i int, o *oracle.Options) {
		o.Args = append(o.Args, strings.Fields(args[i])...)
	}})
}

// addLearner adds a learner that never starts at member i, and reports whether the limit allowed it.
func addLearner(t *testing.T, c *oracle.Cluster, i int) bool {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testkit.Timeout)
	defer cancel()
	_, err := c.Client(t, i).MemberAddAsLearner(ctx, []string{"http://127.0.0.1:" + testkit.FreePort(t)})
	if err != nil && !errors.Is(err, rpctypes.ErrTooManyLearners) {
		t.Fatalf("add a learner at %s: %v", c.Members[i].Name, err)
	}
	return err == nil
}

// memberIDs returns the member list that member i has.
func memberIDs(t *testing.T, c *oracle.Cluster, i int) (ids []uint64) {
	t.Helper()
	testkit.Retry(t, "the member list", func(ctx context.Context) error {
		list, err := c.Client(t, i).MemberList(ctx)
		if err != nil {
			return err
		}
		for _, m := range list.Members {
			ids = append(ids, m.ID)
		}
		return nil
	})
	slices.Sort(ids)
	return ids
}

func checkMemberLists(t *testing.T, c *oracle.Cluster, size int, which ...int) {
	t.Helper()
	first := memberIDs(t, c, which[0])
	for _, i := range which {
		if ids := memberIDs(t, c, i); len(ids) != size || !slices.Equal(ids, first) {
			t.Errorf("%s lists %x, want %d members and the same as %x", c.Members[i].Name, ids, size, first)
		}
	}
}

func TestMembersWhoseOptionsAllDifferHaveTheSameState(t *testing.T) {
	t.Parallel()
	var args []string
	for n := 1; n <= 3; n++ {
		args = append(args, strings.ReplaceAll("--strict-reconfig-check=false --election-timeout=#000 --heartbeat-interval=1#0 "+
			"--auth-token-ttl=#00 --quota-backend-bytes=#00000000 --quota-index-bytes=#00000000 --max-txn-ops=#0 --max-txn-keys=#000 "+
			"--max-request-bytes=#00000 --max-leases=#00 --max-watchers=#00 --value-cache-bytes=#000 --snapshot-count=#0 "+
			"--compaction-batch-limit=# --compaction-sleep-interval=#ms --flush-interval=#0ms --auto-compaction-retention=#h", "#", fmt.Sprint(n))+
			fmt.Sprintf(" --max-learners=%d --bcrypt-cost=%d --feature-gates=LeaseCheckpoint=%t,PriorityRequest=%t", 5-n, 3+n, n == 1, n == 2))
	}
	c := startWithArgs(t, "kkk", args...)
	ctx, cancel := context.WithTimeout(t.Context(), 4*testkit.Timeout)
	defer cancel()
	for i := range c.Members {
		client, name := c.Client(t, i), c.Members[i].Name
		for k := range 8 {
			testkit.Value(client.Put(ctx, fmt.Sprint(name, "/", k), strings.Repeat("v", 90_000*i)))(t)
		}
		deleted := testkit.Value(client.Delete(ctx, name+"/4", clientv3.WithRange(name+"0")))(t)
		testkit.Value(client.Compact(ctx, deleted.Header.Revision))(t)
		testkit.Value(client.UserAdd(ctx, name, "password"))(t)
	}

	testkit.Value(c.Client(t, 0).Put(ctx, "last", ""))(t) // only some members may keep a hash for the revision of a compaction

	// A lease that is shorter than the minimum of m2 and m3 has the TTL that m1 granted, whoever leads.
	granted := testkit.Value(c.Client(t, 0).Grant(ctx, 1))(t)
	for i := range c.Members {
		c.MoveLeader(i)
		left := testkit.Value(c.Client(t, i).TimeToLive(ctx, granted.ID))(t)
		if left.TTL < 0 { // it has expired on a slow machine
			granted = testkit.Value(c.Client(t, 0).Grant(ctx, 1))(t)
		} else if left.GrantedTTL != granted.TTL {
			t.Errorf("%s has a TTL of %d for a lease of %d s", c.Members[i].Name, left.GrantedTTL, granted.TTL)
		}
	}

	// Raft drops a membership change while another is pending, so some of these time out.
	var racers sync.WaitGroup
	for i := range c.Members {
		client, url := c.Client(t, i), "http://127.0.0.1:"+testkit.FreePort(t)
		racers.Go(func() {
			ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
			defer cancel()
			client.MemberAddAsLearner(ctx, []string{url}) // the lists show what was accepted
		})
	}
	racers.Wait()
	for addLearner(t, c, 0) {
	}
	checkMemberLists(t, c, 3+2, 0, 1, 2)
	checkHashes(t, c)

	out, _ := oracle.Kvctl(t).Run(t, "--endpoints", c.Members[0].ClientURL, "doctor", "-w", "json") // it fails for the unstarted learners
	testkit.Contains(t, out, "max-learners differs between members: 2 on m3; 3 on m2; 4 on m1")
	testkit.Contains(t, out, "election-timeout differs")

	for _, m := range c.Members {
		m.Stop()
	}
	for _, m := range c.Members[1:] {
		if got, want := m.AuthRows(t), c.Members[0].AuthRows(t); !maps.Equal(got, want) {
			t.Errorf("%s has the users %v, and m1 has %v", m.Name, got, want)
		}
	}
}

func TestRaisingMaxLearnersBesideEtcdDoesNotSplitTheMemberLists(t *testing.T) {
	t.Parallel()
	const lax = "--strict-reconfig-check=false"
	c := startWithArgs(t, "kke", lax+" --max-learners=2", lax+" --max-learners=2", lax)
	if first, second := addLearner(t, c, 0), addLearner(t, c, 0); !first || second {
		t.Errorf("the first learner is accepted: %v; the second: %v", first, second)
	}
	checkMemberLists(t, c, 4, 0, 1, 2)

	// etcd proposes without a check, and the members then disagree.
	addLearner(t, c, 2)
	out, _ := oracle.Kvctl(t).Run(t, "--endpoints", c.Members[0].ClientURL, "doctor", "-w", "json") // it fails for the problem
	testkit.Contains(t, out, "the member lists differ")
}

func TestNewMemberDoesNotReplayARejectedLegacyLearner(t *testing.T) {
	t.Parallel()
	const lax = "--strict-reconfig-check=false"
	c := startWithArgs(t, "kke", lax, lax, lax)
	c.MoveLeader(0)
	if first, second := addLearner(t, c, 2), addLearner(t, c, 2); !first || second {
		t.Fatalf("the first learner is accepted: %v; the second: %v", first, second)
	}
	c.AddMember(oracle.Kvd(t), oracle.Options{Args: []string{"--max-learners=2"}})
	checkMemberLists(t, c, 5, 0, 1, 2, 3)
}
