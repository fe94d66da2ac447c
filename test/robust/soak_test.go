package robust

import (
	"os"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// epoch is how long faults are injected before the results are checked.
const epoch = time.Minute

// TestSoak injects random faults into one cluster of five members for the duration in KVD_ROBUST_SOAK.
func TestSoak(t *testing.T) {
	text := os.Getenv("KVD_ROBUST_SOAK")
	if text == "" {
		testkit.SkipExpected(t, "make ci SUITE=load/soak runs it")
	}
	limit, err := time.ParseDuration(text)
	if err != nil {
		t.Fatalf("KVD_ROBUST_SOAK: %v", err)
	}
	network, w := newWiredNetwork(t, 5)
	c := newCluster(t, oracle.ClusterOptions{
		Size: 5, Net: network, Args: []string{"--snapshot-count=500", "--snapshot-catchup-entries=200"},
	})
	w.seed(uint64(c.seed))
	for end := time.Now().Add(limit); time.Now().Before(end) && !t.Failed(); {
		l := c.load()
		met := map[string]int{}
		for over := time.Now().Add(min(epoch, time.Until(end))); time.Now().Before(over); {
			fault := soakFaults[c.IntN(len(soakFaults))]
			met[fault.name]++
			t.Logf("%s %s", l.now().Round(time.Millisecond), fault.name)
			fault.inject(c, l, w)
			if c.IntN(2) == 0 { // else the next meets a cluster that is not yet well
				l.waitWrites(c.Up()...)
			}
		}
		l.waitWrites(0, 1, 2, 3, 4)
		if c.IntN(2) == 0 {
			c.compact(l, c.AgreedLeader())
		}
		l.finish()
		t.Logf("met %v", met)
	}
	t.Log(w)
}

// soakFaults are what a soak is made of. Each leaves the cluster as it was.
var soakFaults = []struct {
	name   string
	inject func(c *cluster, l *load, w *wire)
}{
	{"kill of one", func(c *cluster, l *load, _ *wire) {
		i := c.IntN(5)
		c.Kill(i)
		l.runFor(c.randomDuration(2 * election))
		c.Launch(i)
	}},
	{"kill of the leader", func(c *cluster, l *load, _ *wire) {
		i := c.AgreedLeader()
		c.Kill(i)
		l.runFor(c.randomDuration(2 * election))
		c.Launch(i)
	}},
	{"kill of two", func(c *cluster, l *load, _ *wire) {
		p := c.Perm(5)[:2]
		c.Kill(p...)
		l.runFor(c.randomDuration(3 * election))
		c.Launch(p[0])
		l.runFor(c.randomDuration(election))
		c.Launch(p[1])
	}},
	{"kill of all", func(c *cluster, l *load, _ *wire) {
		c.Kill(0, 1, 2, 3, 4)
		for _, i := range c.Perm(5) {
			c.Launch(i)
			l.runFor(c.randomDuration(election / 2))
		}
	}},
	{"stop of the leader", func(c *cluster, l *load, _ *wire) {
		i := c.AgreedLeader()
		c.Pause(i)
		l.runFor(c.randomDuration(5 * election))
		c.Resume(i)
	}},
	{"stop of one", func(c *cluster, l *load, _ *wire) {
		i := c.IntN(5)
		c.Pause(i)
		l.runFor(c.randomDuration(2 * election))
		c.Resume(i)
	}},
	{"partition", func(c *cluster, l *load, _ *wire) {
		p := c.Perm(5)
		at := 1 + c.IntN(3)
		c.Net.Split(p[:at], p[at:])
		l.runFor(c.randomDuration(4 * election))
		c.Net.Heal()
	}},
	{"partition that turns", func(c *cluster, l *load, _ *wire) {
		for range 4 {
			p := c.Perm(5)
			c.Net.Split(p[:2], p[2:])
			l.runFor(c.randomDuration(2 * election))
			c.Net.Heal()
		}
	}},
	{"bridge", func(c *cluster, l *load, _ *wire) {
		p := c.Perm(5)
		c.Net.Split(p[:2], p[3:])
		l.runFor(c.randomDuration(4 * election))
		c.Net.Heal()
	}},
	{"one-way cuts", func(c *cluster, l *load, _ *wire) {
		for range 1 + c.IntN(6) {
			p := c.Perm(5)
			c.Net.Cut([2]int{p[0], p[1]})
		}
		l.runFor(c.randomDuration(3 * election))
		c.Net.Heal()
	}},
	{"packet loss and delay", func(c *cluster, l *load, w *wire) {
		w.set(impairment{
			lose: c.Float64() * 0.2, twice: c.Float64() * 0.1, late: c.Float64(),
			base: c.randomDuration(10 * time.Millisecond), spread: c.randomDuration(100 * time.Millisecond),
		})
		l.runFor(c.randomDuration(4 * election))
		w.set(impairment{})
	}},
	{"move of the leader", func(c *cluster, l *load, _ *wire) {
		c.lead(c.IntN(5))
		l.runFor(c.randomDuration(election))
	}},
	{"defragmentation", func(c *cluster, l *load, _ *wire) {
		conn := c.Dial(c.IntN(5))
		defer conn.Close()
		if err := errOf(pb.NewMaintenanceClient(conn).Defragment(c.t.Context(), &pb.DefragmentRequest{})); err != nil {
			c.t.Logf("defragment: %v", err) // it may be killed still, or cut off
		}
	}},
	{"a member left behind", func(c *cluster, l *load, _ *wire) {
		i := c.follower()
		c.Kill(i)
		c.putMany(c.AgreedLeader(), 1500)
		c.compact(l, c.AgreedLeader())
		c.Launch(i)
		l.runFor(c.randomDuration(election))
	}},
	{"compaction", func(c *cluster, l *load, _ *wire) {
		l.waitWrites(c.AgreedLeader())
		c.compact(l, c.AgreedLeader())
	}},
}

// randomDuration is a time of at most so much.
func (c *cluster) randomDuration(most time.Duration) time.Duration {
	return time.Duration(c.Int64N(int64(most)))
}
