package robust

import (
	"context"
	"errors"
	"os"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// A single member serves reads without a quorum round, and applies entries as soon as it has written them to
// its WAL. Between the kills, it gets a learner and a second voter.
func TestSingleMemberSurvivesKills(t *testing.T) {
	t.Parallel()
	c := newCluster(t, oracle.ClusterOptions{Size: 1, Args: []string{"--snapshot-count=100"}})
	l := c.load()
	for range rounds(t) {
		l.waitWrites(0)
		c.Kill(0)
		c.Launch(0)
		guest := c.addSecond(l)
		c.Kill(0)
		c.Launch(0)
		c.removeSecond(l, guest)
	}
	l.waitWrites(0)
	l.finish()
}

// TestSoakSingleMember kills it again and again, and does what else it meets, until the time that
// KVD_ROBUST_SOAK gives is over.
func TestSoakSingleMember(t *testing.T) {
	limit, err := time.ParseDuration(os.Getenv("KVD_ROBUST_SOAK"))
	if err != nil {
		testkit.SkipExpected(t, "make ci SUITE=load/soak runs it")
	}
	for end := time.Now().Add(limit); time.Now().Before(end) && !t.Failed(); {
		c := newCluster(t, oracle.ClusterOptions{Size: 1, Args: []string{"--snapshot-count=500", "--snapshot-catchup-entries=200"}})
		l := c.load()
		kills := 0
		for over := time.Now().Add(min(epoch, time.Until(end))); time.Now().Before(over); {
			l.runFor(c.randomDuration(election))
			switch n := c.IntN(12); {
			case n < 7:
				c.Kill(0)
				c.Launch(0)
				kills++
			case n == 7: // it is not ready yet, or just so
				c.Kill(0)
				c.Launch(0)
				l.runFor(c.randomDuration(200 * time.Millisecond))
				c.Kill(0)
				c.Launch(0)
				kills += 2
			case n == 8:
				c.Pause(0)
				l.runFor(c.randomDuration(3 * election))
				c.Resume(0)
			case n == 9:
				l.waitWrites(0)
				c.compact(l, 0)
			case n == 10:
				c.putMany(0, 1500)
			case len(c.Members) < 4:
				guest := c.addSecond(l)
				l.runFor(c.randomDuration(election))
				c.removeSecond(l, guest)
			}
		}
		l.waitWrites(0)
		l.finish()
		c.Kill(0)
		t.Logf("killed %d times, with %d guests", kills, len(c.Members)-1)
	}
}

// addSecond adds a learner to a single-member cluster, and promotes it half of the time.
func (c *cluster) addSecond(l *load) (guest int) {
	c.t.Helper()
	fresh := c.NewMember(len(c.Members), c.bin)
	added := c.reconcileMember("a learner is added", fresh, func(ctx context.Context, cluster pb.ClusterClient, m *pb.Member) error {
		if m != nil {
			return nil
		}
		return requestError(cluster.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{fresh.PeerURL}, IsLearner: true}))
	})
	guest = c.Append(fresh)
	fresh.Cluster, fresh.Existing = c.InitialCluster(), true
	c.Launch(guest)
	testkit.Retry(c.t, "the learner follows", func(ctx context.Context) error {
		r, err := c.Status(ctx, guest)
		if err == nil && r.Leader == 0 {
			err = errors.New("it has no leader")
		}
		return err
	})
	if c.IntN(2) == 0 {
		c.reconcileMember("the learner is promoted", fresh, func(ctx context.Context, cluster pb.ClusterClient, m *pb.Member) error {
			if !m.GetIsLearner() {
				return nil
			}
			return requestError(cluster.MemberPromote(ctx, &pb.MemberPromoteRequest{ID: added.ID}))
		})
		l.waitWrites(guest)
	}
	return guest
}

// removeSecond removes the guest, which must then exit cleanly.
func (c *cluster) removeSecond(l *load, guest int) {
	c.t.Helper()
	s := c.Members[guest]
	s.SetRetired(true)
	c.reconcileMember("the guest is removed", s, func(ctx context.Context, cluster pb.ClusterClient, m *pb.Member) error {
		if m == nil {
			return nil
		}
		return requestError(cluster.MemberRemove(ctx, &pb.MemberRemoveRequest{ID: m.ID}))
	})
	const useless = 78 // to start it again: it was removed before the cluster had accepted it
	exit, err := s.Wait(recoveryTimeout)
	if err != nil || !exit.Graceful() && exit.ExitCode() != useless {
		c.t.Errorf("the removed member ended with %s, %v", exit, err)
	}
	l.waitWrites(0)
}

// reconcileMember calls change with a member as the first one lists it, nil if it does not, until that has nothing left to
// ask for: the answer to a change may get lost. It returns the member as it was listed last.
func (c *cluster) reconcileMember(what string, s *oracle.Member, change func(context.Context, pb.ClusterClient, *pb.Member) error) (last *pb.Member) {
	c.t.Helper()
	conn := c.Dial(0)
	defer conn.Close()
	cluster := pb.NewClusterClient(conn)
	testkit.Retry(c.t, what, func(ctx context.Context) error {
		all, err := cluster.MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
		if err != nil {
			return err
		}
		last = nil
		for _, m := range all.Members {
			if m.PeerURLs[0] == s.PeerURL {
				last = m
			}
		}
		return change(ctx, cluster, last)
	})
	return last
}

// requestError returns the error of a membership request. The next member list shows whether the change was made.
func requestError[Answer any](_ Answer, err error) error {
	if err == nil {
		err = errors.New("not listed yet")
	}
	return err
}
