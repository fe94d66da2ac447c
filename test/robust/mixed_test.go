package robust

import (
	"context"
	"errors"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// frequentSnapshots makes snapshots of the log and of the database frequent.
var frequentSnapshots = []string{"--snapshot-count=50", "--snapshot-catchup-entries=20"}

// stableLeader lets a leader stay though the machine is busy, where a test takes no error for an answer.
const stableLeader = "--election-timeout=3000"

// binariesOf turns "eek" into two etcds and a kvd.
func binariesOf(t *testing.T, text string) (all []oracle.Binary) {
	for _, s := range text {
		all = append(all, binaryOf(t, s))
	}
	return all
}

func binaryOf(t *testing.T, letter rune) oracle.Binary {
	if letter == 'e' {
		return oracle.Etcd(t)
	}
	return oracle.Kvd(t)
}

// runningMembers are the numbers of the members that run.
func runningMembers(c *oracle.Cluster) (all []int) {
	for i, m := range c.Members {
		if m.Running() {
			all = append(all, i)
		}
	}
	return all
}

// checkHashes compares the hashes of all members at one revision.
func checkHashes(t *testing.T, c *oracle.Cluster) {
	t.Helper()
	which := runningMembers(c)
	var hashes []*clientv3.HashKVResponse
	testkit.Retry(t, "the members come to one revision", func(ctx context.Context) error {
		first, err := c.Client(t, which[0]).Get(ctx, "x")
		if err != nil {
			return err
		}
		hashes = hashes[:0]
		for _, i := range which {
			client := c.Client(t, i)
			if _, err := client.Get(ctx, "x"); err != nil { // it has all that is acknowledged
				return err
			}
			h, err := client.HashKV(ctx, c.Members[i].ClientURL, first.Header.Revision)
			if err != nil {
				return err
			}
			hashes = append(hashes, h)
		}
		for _, h := range hashes {
			if h.CompactRevision != hashes[0].CompactRevision {
				return errors.New("a compaction lies between the hashes")
			}
		}
		return nil
	})
	for at, h := range hashes {
		if h.Hash != hashes[0].Hash {
			t.Errorf("at %d member %d has hash %d, member %d has %d", h.HashRevision, which[at], h.Hash, which[0], hashes[0].Hash)
		}
	}
}

// Members of both kinds, each of them leading in turn, under load.
func TestMixedClusterAgreesAtEveryRevision(t *testing.T) {
	t.Parallel()
	for _, text := range []string{"eek", "ekk"} {
		t.Run(text, func(t *testing.T) {
			testkit.LongIf(t, text == "eek")
			t.Parallel()
			c := oracle.StartCluster(t, binariesOf(t, text), oracle.ClusterOptions{Args: frequentSnapshots})
			l := startMixedLoad(t, c)
			for i := range c.Members {
				c.MoveLeader(i)
				for range 3 {
					l.waitWrites(60)
					checkHashes(t, c)
				}
			}
			l.finish()
		})
	}
}

// A lease is granted, renewed and asked for through members of either kind, and
// ends in time on all.
func TestMixedClusterServesLeasesAtEveryMember(t *testing.T) {
	t.Parallel()
	c := oracle.StartCluster(t, binariesOf(t, "eek"), oracle.ClusterOptions{Args: []string{stableLeader}})
	ctx, cancel := context.WithTimeout(t.Context(), 3*testkit.Timeout)
	defer cancel()
	for leader := range c.Members {
		c.MoveLeader(leader)
		granted := testkit.Value(c.Client(t, (leader+1)%3).Grant(ctx, 100))(t)
		testkit.Value(c.Client(t, leader).Put(ctx, "held", "", clientv3.WithLease(granted.ID)))(t)
		for i := range c.Members {
			client := c.Client(t, i)
			if r, err := client.KeepAliveOnce(ctx, granted.ID); err != nil || r.TTL != 100 {
				t.Errorf("member %d leads, renewed through %d: %v, %v", leader, i, r, err)
			}
			r, err := client.TimeToLive(ctx, granted.ID, clientv3.WithAttachedKeys())
			if err != nil || r.TTL < 50 || r.GrantedTTL != 100 || len(r.Keys) != 1 {
				t.Errorf("member %d leads, asked through %d: %v, %v", leader, i, r, err)
			}
			if r, err := client.TimeToLive(ctx, 1); err != nil || r.TTL != -1 {
				t.Errorf("a lease that is not there, through %d: %v, %v", i, r, err)
			}
			if _, err := client.KeepAliveOnce(ctx, 1); err == nil {
				t.Errorf("a lease that is not there was renewed through %d", i)
			}
		}
		if _, err := c.Client(t, (leader+2)%3).Revoke(ctx, granted.ID); err != nil {
			t.Error(err)
		}
		short := testkit.Value(c.Client(t, (leader+2)%3).Grant(ctx, 2))(t)
		testkit.Value(c.Client(t, leader).Put(ctx, "short", "", clientv3.WithLease(short.ID)))(t)
		testkit.Retry(t, "the lease ends", func(ctx context.Context) error {
			r, err := c.Client(t, (leader+1)%3).Get(ctx, "short")
			if err == nil && len(r.Kvs) > 0 {
				err = errors.New("it is still there")
			}
			return err
		})
	}
	checkHashes(t, c)
}

// A member that was down for longer than the log reaches back is sent a
// snapshot, by a leader of either kind.
func TestMixedClusterSendsSnapshotsBothWays(t *testing.T) {
	t.Parallel()
	for _, text := range []string{"eek", "ekk"} {
		t.Run(text, func(t *testing.T) {
			testkit.LongIf(t, text == "ekk")
			t.Parallel()
			c := oracle.StartCluster(t, binariesOf(t, text), oracle.ClusterOptions{Args: frequentSnapshots})
			l := startMixedLoad(t, c)
			for behind, m := range c.Members {
				for _, leader := range []int{(behind + 1) % 3, (behind + 2) % 3} {
					c.MoveLeader(leader)
					l.changeMembers(m.Stop)
					l.waitWrites(150)
					l.changeMembers(m.Relaunch)
					m.WaitReady()
					checkHashes(t, c)
				}
			}
			l.finish()
		})
	}
}

func TestOnlyKvdsLearnerNoticesThatTheLeaderIsGone(t *testing.T) {
	t.Parallel()
	const theirs, ours = 1, 2
	c := oracle.StartCluster(t, binariesOf(t, "e"), oracle.ClusterOptions{Size: 1, Args: []string{"--max-learners=2"}})
	c.AddMember(binaryOf(t, 'e'), oracle.Options{Learner: true})
	c.AddMember(binaryOf(t, 'k'), oracle.Options{Learner: true, Args: []string{stableLeader}}) // etcd's timeout ends first.
	hasLeader := func(i int) bool { return testkit.Value(c.Status(t.Context(), i))(t).Leader != 0 }
	testkit.Eventually(t, "both learners have a leader", func() bool { return hasLeader(theirs) && hasLeader(ours) })
	c.Kill(0)
	testkit.Eventually(t, "kvd's learner has no leader", func() bool { return !hasLeader(ours) })
	if !hasLeader(theirs) {
		t.Error("etcd's learner has no leader either; update test/compat/DIFFERENCES.md")
	}
}

// A learner of either kind joins and is promoted, by a leader of either kind.
func TestMixedClusterPromotesLearnersBothWays(t *testing.T) {
	t.Parallel()
	c := oracle.StartCluster(t, binariesOf(t, "eke"), oracle.ClusterOptions{Args: frequentSnapshots})
	l := startMixedLoad(t, c)
	for _, joins := range []struct {
		kind    rune
		leader  int
		through int
	}{{'k', 0, 1}, {'e', 1, 2}} {
		l.waitWrites(100)
		c.MoveLeader(joins.leader)
		var m *oracle.Member
		l.changeMembers(func() { m = c.AddMember(binaryOf(t, joins.kind), oracle.Options{Learner: true}) })
		number := len(c.Members) - 1
		status, err := c.Client(t, number).Status(t.Context(), m.ClientURL)
		if err != nil || !status.IsLearner {
			t.Fatalf("learner %d: %v, %v", number, status, err)
		}
		testkit.Retry(t, "the learner gets its vote", func(ctx context.Context) error {
			_, err := c.Client(t, joins.through).MemberPromote(ctx, status.Header.MemberId)
			return ignoring(rpctypes.ErrMemberNotLearner, err)
		})
		checkHashes(t, c)
		c.MoveLeader(number)
		l.waitWrites(50)
	}
	l.finish()
}
