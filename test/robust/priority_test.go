package robust

import (
	"context"
	"fmt"
	"regexp"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestLeadershipFollowsPrioritiesAndKeepsLeases(t *testing.T) {
	t.Parallel()
	const first, second, tieBreaker = 0, 1, 2
	c := newCluster(t, oracle.ClusterOptions{Size: 3, Args: []string{"--dead-after=40s"}, Member: func(i int, o *oracle.Options) {
		o.Args = append(o.Args, fmt.Sprintf("--leader-priority=%d", tieBreaker-i))
	}})
	awaitLeader := func(i int) {
		t.Helper()
		testkit.Eventually(t, fmt.Sprintf("member %d is the leader", i), func() bool { return c.AgreedLeader() == i })
	}
	leases, lease := pb.NewLeaseClient(c.Dial(tieBreaker)), &pb.LeaseGrantResponse{}
	awaitLeader(first)

	// The main hosts fail in turn. Only the tie-breaker has the lease, so it must win the election.
	c.Kill(second)
	testkit.Retry(t, "a lease is granted", func(ctx context.Context) (err error) {
		lease, err = leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 3600})
		return err
	})
	c.Kill(first)
	c.Launch(second)
	awaitLeader(second)
	c.Launch(first)
	awaitLeader(first)
	testkit.Retry(t, "the lease is alive", func(ctx context.Context) error {
		ttl, err := leases.LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: lease.ID})
		if err == nil && ttl.TTL <= 0 {
			t.Fatalf("the lease has expired: %v", ttl)
		}
		return err
	})

	testkit.Retry(t, "move-leader overrides the priorities", func(ctx context.Context) error {
		status, err := c.Status(ctx, tieBreaker)
		if err != nil {
			return err
		}
		conn := c.Dial(c.AgreedLeader())
		defer conn.Close()
		_, err = pb.NewMaintenanceClient(conn).MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: status.Header.MemberId})
		if strings.Contains(c.Members[tieBreaker].Log(), "m3 remains the leader for 40s after move-leader") {
			return nil
		}
		return fmt.Errorf("no notice yet; move-leader returned: %w", err)
	})
}

func TestPreferredMemberObtainsLeadershipFromEtcd(t *testing.T) {
	t.Parallel()
	c := oracle.StartCluster(t, binariesOf(t, "eek"), oracle.ClusterOptions{Member: func(i int, o *oracle.Options) {
		if i == 2 {
			o.Args = append(o.Args, "--leader-priority=2", "--dead-after=2s")
		}
	}})
	testkit.Eventually(t, "m3 obtains leadership", func() bool {
		if strings.Contains(c.Members[2].Log(), "(priority 1) to m3 (priority 2)") {
			return true
		}
		if c.Leader() == c.Members[2] { // It won an election, or has not logged the transfer yet.
			c.MoveLeader(0)
		}
		return false
	})
}

// Without priorities, the leader would choose the voter that has been connected the longest.
func TestAStoppingLeaderChoosesItsSuccessorByPriority(t *testing.T) {
	t.Parallel()
	const leader, oldest, preferred = 0, 1, 2
	c := newCluster(t, oracle.ClusterOptions{Size: 3, Args: []string{"--dead-after=2s"}, Member: func(i int, o *oracle.Options) {
		o.Args = append(o.Args, fmt.Sprintf("--leader-priority=%d", []int{leader: 3, oldest: 1, preferred: 2}[i]))
	}})
	var id uint64
	testkit.Retry(t, "the preferred member reports its ID", func(ctx context.Context) error {
		status, err := c.Status(ctx, preferred)
		id = status.GetHeader().GetMemberId()
		return err
	})
	transfer := regexp.MustCompile(fmt.Sprintf(`transferred leadership\W+to\W+%x\b`, id))
	// A stall can make the preferred member unavailable at the decisive moment.
	testkit.Eventually(t, "the leader hands over to the preferred member", func() bool {
		testkit.Eventually(t, "the first member is the leader", func() bool { return c.AgreedLeader() == leader })
		c.Kill(preferred)
		c.Launch(preferred)
		c.WaitServing(preferred)
		c.Members[leader].Stop()
		if transfer.MatchString(c.Members[leader].Log()) {
			return true
		}
		c.Launch(leader)
		return false
	})
}
