package robust

import (
	"context"
	"errors"
	"os"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
)

// A single member serves reads without a quorum round, and applies entries as soon as it has written them to
// its WAL. Between the kills, it gets a learner and a second voter.
func TestSingleMemberSurvivesKills(t *testing.T) {
	t.Parallel()
	c := newCluster(t, clusterConfig{size: 1, args: []string{"--snapshot-count=100"}})
	l := c.load()
	for range rounds(t) {
		l.waitWrites(0)
		c.kill(0)
		c.launch(0)
		guest := c.addSecond(l)
		c.kill(0)
		c.launch(0)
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
		testkit.SkipExpected(t, "make soak runs it")
	}
	for end := time.Now().Add(limit); time.Now().Before(end) && !t.Failed(); {
		c := newCluster(t, clusterConfig{size: 1, args: []string{"--snapshot-count=500", "--snapshot-catchup-entries=200"}})
		l := c.load()
		kills := 0
		for over := time.Now().Add(min(epoch, time.Until(end))); time.Now().Before(over); {
			l.runFor(c.randomDuration(election))
			switch n := c.IntN(12); {
			case n < 7:
				c.kill(0)
				c.launch(0)
				kills++
			case n == 7: // it is not ready yet, or just so
				c.kill(0)
				c.launch(0)
				l.runFor(c.randomDuration(200 * time.Millisecond))
				c.kill(0)
				c.launch(0)
				kills += 2
			case n == 8:
				c.pause(0)
				l.runFor(c.randomDuration(3 * election))
				c.resume(0)
			case n == 9:
				l.waitWrites(0)
				c.compact(l, 0)
			case n == 10:
				c.putMany(0, 1500)
			case len(c.members) < 4:
				guest := c.addSecond(l)
				l.runFor(c.randomDuration(election))
				c.removeSecond(l, guest)
			}
		}
		l.waitWrites(0)
		l.finish()
		c.kill(0)
		t.Logf("killed %d times, with %d guests", kills, len(c.members)-1)
	}
}

// addSecond adds a learner to a single-member cluster, and promotes it half of the time.
func (c *cluster) addSecond(l *load) (guest int) {
	c.t.Helper()
	fresh := &node{options: c.memberOptions(len(c.members))}
	added := c.reconcileMember("a learner is added", fresh, func(ctx context.Context, cluster pb.ClusterClient, m *pb.Member) error {
		if m != nil {
			return nil
		}
		return requestError(cluster.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{fresh.options.PeerURL}, IsLearner: true}))
	})
	guest = len(c.members)
	c.mu.Lock()
	c.members = append(c.members, fresh)
	c.mu.Unlock()
	fresh.options.Cluster, fresh.options.Existing = c.names(), true
	c.launch(guest)
	testkit.Retry(c.t, "the learner follows", func(ctx context.Context) error {
		r, err := c.status(ctx, guest)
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
	s := c.members[guest]
	c.mu.Lock()
	s.gone, s.up = true, false
	c.mu.Unlock()
	c.reconcileMember("the guest is removed", s, func(ctx context.Context, cluster pb.ClusterClient, m *pb.Member) error {
		if m == nil {
			return nil
		}
		return requestError(cluster.MemberRemove(ctx, &pb.MemberRemoveRequest{ID: m.ID}))
	})
	const useless = 78 // to start it again: it was removed before the cluster had accepted it
	exit, err := s.Wait(recoveryTimeout)
	if err != nil || !exit.InOrder() && exit.ExitCode() != useless {
		c.t.Errorf("the removed member ended with %s, %v", exit, err)
	}
	l.waitWrites(0)
}

// reconcileMember calls change with a member as the first one lists it, nil if it does not, until that has nothing left to
// ask for: the answer to a change may get lost. It returns the member as it was listed last.
func (c *cluster) reconcileMember(what string, s *node, change func(context.Context, pb.ClusterClient, *pb.Member) error) (last *pb.Member) {
	c.t.Helper()
	conn := c.dial(0)
	defer conn.Close()
	cluster := pb.NewClusterClient(conn)
	testkit.Retry(c.t, what, func(ctx context.Context) error {
		all, err := cluster.MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
		if err != nil {
			return err
		}
		last = nil
		for _, m := range all.Members {
			if m.PeerURLs[0] == s.options.PeerURL {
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
