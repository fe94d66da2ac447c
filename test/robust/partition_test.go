package robust

import (
	"context"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// The leader and one more are cut off from three others.
func TestMinorityNeitherWritesNorReadsLinearizably(t *testing.T) {
	t.Parallel()
	c := newCluster(t, oracle.ClusterOptions{Size: 5, Net: oracle.NewNetworkOf(t, 5)})
	l := c.load()
	for range rounds(t) {
		l.waitWrites(0, 1, 2, 3, 4)
		leader := c.AgreedLeader()
		few := []int{leader, (leader + 1) % 5}
		many := c.Others(few...)
		c.Net.Split(few, many)
		l.waitWrites(many...)
		var asked sync.WaitGroup
		for _, i := range few {
			asked.Go(func() { c.checkNoQuorum(i) })
			get := &pb.RangeRequest{Key: []byte("k"), Serializable: true}
			if err := errOf(pb.NewKVClient(c.Dial(i)).Range(t.Context(), get)); err != nil {
				t.Errorf("serializable read of member %d in the minority: %v", i, err)
			}
		}
		asked.Wait()
		l.waitWrites(many...)
		c.Net.Heal()
	}
	l.waitWrites(0, 1, 2, 3, 4)
	l.finish()
}

// checkNoQuorum checks that a member without a quorum does not answer what needs
// one.
func (c *cluster) checkNoQuorum(i int) {
	c.t.Helper()
	kv := pb.NewKVClient(c.Dial(i))
	ctx, cancel := context.WithTimeout(context.Background(), 2*election)
	defer cancel()
	if r, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte("k")}); err == nil {
		c.t.Errorf("member %d reads without a quorum: %v", i, r)
	}
	ctx, cancel = context.WithTimeout(context.Background(), election)
	defer cancel()
	if r, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("refused")}); err == nil {
		c.t.Errorf("member %d writes without a quorum: %v", i, r)
	}
}

// Two pairs of members cannot reach each other, and the fifth member reaches all. The cluster has quorum and
// keeps one leader.
func TestBridgedPartitionKeepsOneLeader(t *testing.T) {
	t.Parallel()
	c := newCluster(t, oracle.ClusterOptions{Size: 5, Net: oracle.NewNetworkOf(t, 5), Args: electionFlag(longElection)})
	l := c.load()
	for range rounds(t) {
		l.waitWrites(0, 1, 2, 3, 4)
		p := c.Perm(5)
		c.Net.Split(p[:2], p[3:])
		l.waitWrites(p[2])
		before := testkit.Value(c.Status(t.Context(), p[2]))(t)
		l.runFor(2 * longElection)
		after := testkit.Value(c.Status(t.Context(), p[2]))(t)
		if before.Leader != 0 && before.RaftTerm != after.RaftTerm {
			t.Errorf("the sides depose each other's leaders: term %d, then %d", before.RaftTerm, after.RaftTerm)
		}
		l.waitWrites(p[2])
		c.Net.Heal()
	}
	l.waitWrites(0, 1, 2, 3, 4)
	l.finish()
}

// A leader that is not heard, or does not hear, gives way to another.
func TestClusterSurvivesAOneWayPartitionOfTheLeader(t *testing.T) {
	t.Parallel()
	for name, turn := range map[string]func(leader, other int) [2]int{
		"its words are lost": func(leader, other int) [2]int { return [2]int{leader, other} },
		"it hears nothing":   func(leader, other int) [2]int { return [2]int{other, leader} },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := newCluster(t, oracle.ClusterOptions{Size: 3, Net: oracle.NewNetworkOf(t, 3)})
			l := c.load()
			for range rounds(t) {
				l.waitWrites(0, 1, 2)
				leader := c.AgreedLeader()
				rest := c.Others(leader)
				for _, other := range rest {
					c.Net.Cut(turn(leader, other))
				}
				l.waitWrites(rest...)
				c.Net.Heal()
			}
			l.waitWrites(0, 1, 2)
			l.finish()
		})
	}
}

// A follower of which one other does not hear: the rest must not suffer.
func TestPartitionBetweenFollowersHasLittleEffect(t *testing.T) {
	t.Parallel()
	c := newCluster(t, oracle.ClusterOptions{Size: 3, Net: oracle.NewNetworkOf(t, 3), Args: electionFlag(longElection)})
	l := c.load()
	l.waitWrites(0, 1, 2)
	rest := c.Others(c.AgreedLeader())
	before := c.term()
	c.Net.Split(rest[:1], rest[1:])
	l.runFor(2 * longElection)
	l.waitWrites(0, 1, 2)
	if after := c.term(); after != before {
		t.Errorf("term %d, before the cut %d", after, before)
	}
	c.Net.Heal()
	l.finish()
}

// The existing connections work, but the member could not rejoin after a restart.
func TestAMemberMayNotStopWhileItsNewPeerConnectionsFail(t *testing.T) {
	t.Parallel()
	socket := filepath.Join(shortTempDir(t), "kvd.sock")
	c := oracle.StartCluster(t, []oracle.Binary{oracle.Kvd(t)}, oracle.ClusterOptions{
		Size: 2, Net: oracle.NewNetworkOf(t, 2),
		Member: func(i int, o *oracle.Options) {
			if i == 0 {
				o.Args = append(o.Args, "--local-socket="+socket)
			}
		},
	})
	c.WaitStreams()
	c.Net.Nft(1, oracle.InputChain("dials")+"add rule inet dials in tcp flags == syn drop\n")
	testkit.Eventually(t, "the member notices that its dials fail", func() bool {
		return c.Members[0].Metric(t, `kvd_symptom{kind="peer-dials-fail"}`) == 1
	})
	output, err := oracle.Kvctl(t).Run(t, "--endpoints=unix://"+socket, "member", "may-stop")
	if err == nil || !strings.Contains(output, "new peer connections") {
		t.Errorf("the stop must be denied: %v: %s", err, output)
	}
}
