package robust

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const (
	// heartbeat and election are short, so that a test sees many terms, and
	// long enough for two busy cores.
	heartbeat = 100 * time.Millisecond
	election  = time.Second

	// longElection is the election timeout of tests that allow no new term, because a busy machine can stall a
	// process for longer than the short timeout.
	longElection = 5 * time.Second

	// recoveryTimeout bounds how long a cluster that has its quorum may be without a
	// leader, or a member behind the others.
	recoveryTimeout = testkit.Timeout
)

// A cluster is an oracle.Cluster with the timeouts above, and with a seeded source for the test's choices.
type cluster struct {
	*oracle.Cluster
	*rand.Rand
	t    *testing.T
	bin  oracle.Binary // of new members
	seed int
}

// electionFlag returns the flag that sets the election timeout.
func electionFlag(after time.Duration) []string {
	return []string{fmt.Sprintf("--election-timeout=%d", after.Milliseconds())}
}

// newCluster starts members of the server under test, and returns when each has served a read.
func newCluster(t *testing.T, o oracle.ClusterOptions) *cluster {
	t.Helper()
	return newClusterOf(t, oracle.UnderTest(t), o)
}

// newClusterOf is like newCluster for another server. With the size 0, the cluster has no members yet.
func newClusterOf(t *testing.T, bin oracle.Binary, o oracle.ClusterOptions) *cluster {
	t.Helper()
	seed := testkit.Number(t, "KVD_ROBUST_SEED", int(testkit.FirstSeed()))
	t.Logf("KVD_ROBUST_SEED=%d go test -run '^%s$' ./robust", seed, strings.ReplaceAll(t.Name(), "/", "$/^"))
	o.Args = slices.Concat([]string{fmt.Sprintf("--heartbeat-interval=%d", heartbeat.Milliseconds())}, electionFlag(election), o.Args)
	c := &cluster{Rand: rand.New(rand.NewPCG(uint64(seed), 0)), t: t, bin: bin, seed: seed}
	if o.Size == 0 {
		c.Cluster = oracle.NewCluster(t, o)
		return c
	}
	c.Cluster = oracle.LaunchCluster(t, []oracle.Binary{bin}, o)
	for i := range c.Members {
		c.WaitServing(i)
	}
	return c
}

// lead makes member i the leader, and waits until the members that are up follow it.
func (c *cluster) lead(i int) {
	c.t.Helper()
	testkit.Eventually(c.t, fmt.Sprintf("all members follow member %d", i), func() bool {
		c.MoveLeader(i)
		return c.AgreedLeader() == i
	})
}

// follower returns a random running follower.
func (c *cluster) follower() int {
	c.t.Helper()
	leader := c.AgreedLeader()
	rest := slices.DeleteFunc(c.Up(), func(i int) bool { return i == leader })
	return rest[c.IntN(len(rest))]
}
