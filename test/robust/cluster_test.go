package robust

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const (
	// heartbeat and election are short, so that a test sees many terms, and
	// long enough for two busy cores.
	heartbeat = 100 * time.Millisecond
	election  = time.Second

	// longElection is the election timeout of tests that allow no new term: a busy machine
	// holds a process up for longer than the other one.
	longElection = 5 * time.Second

	// recoveryTimeout bounds how long a cluster that has its quorum may be without a
	// leader, or a member behind the others.
	recoveryTimeout = testkit.Timeout
)

// A cluster is some servers that are members of one another, each a process.
// What changes them is for the test's goroutine; clients only read which there
// are.
type cluster struct {
	*rand.Rand
	t    *testing.T
	bin  oracle.Binary
	seed int
	clusterConfig

	mu      sync.Mutex
	members []*node // never shrinks: a number means the same member for ever
}

// A clusterConfig is what a cluster is to be.
type clusterConfig struct {
	size   int
	server oracle.Binary                  // zero: the server under test
	net    *oracle.Network                // nil: all on loopback
	args   []string                       // more flags
	place  func(i int, o *oracle.Options) // changes a member's options; nil: it does not
	admin  []grpc.DialOption              // for the test's own connections, but not for those of a load
}

// A node is a member's place: its name, addresses and directory, and the
// process that is there now.
type node struct {
	*oracle.Member
	options oracle.Options
	bin     oracle.Binary // zero: the cluster's
	life    int           // how often it was started
	up      bool          // its process runs and is not stopped
	gone    bool          // no longer a member
}

// electionFlag is the flag for another election timeout.
func electionFlag(after time.Duration) []string {
	return []string{fmt.Sprintf("--election-timeout=%d", after.Milliseconds())}
}

// newCluster starts the members and returns when each has served a read.
func newCluster(t *testing.T, p clusterConfig) *cluster {
	t.Helper()
	seed := testkit.Number(t, "KVD_ROBUST_SEED", int(testkit.FirstSeed()))
	t.Logf("KVD_ROBUST_SEED=%d go test -run '^%s$' ./robust", seed, strings.ReplaceAll(t.Name(), "/", "$/^"))
	c := &cluster{
		Rand: rand.New(rand.NewPCG(uint64(seed), 0)), t: t, bin: p.server, seed: seed, clusterConfig: p,
	}
	if c.bin.Path == "" {
		c.bin = oracle.UnderTest(t)
	}
	for range p.size {
		c.members = append(c.members, &node{options: c.memberOptions(len(c.members))})
	}
	for _, s := range c.members {
		s.options.Cluster = c.names()
	}
	for i := range c.members {
		c.launch(i)
	}
	for i := range c.members {
		c.waitServing(i)
	}
	return c
}

// memberOptions chooses a new member's name, addresses and directory.
func (c *cluster) memberOptions(i int) oracle.Options {
	o := oracle.Options{
		Name: fmt.Sprintf("m%d", i+1), DataDir: filepath.Join(c.t.TempDir(), "data"),
		Args: append([]string{
			fmt.Sprintf("--heartbeat-interval=%d", heartbeat.Milliseconds()),
			fmt.Sprintf("--election-timeout=%d", election.Milliseconds()),
		}, c.args...),
	}
	if c.place != nil {
		c.place(i, &o)
	}
	if c.net != nil {
		c.net.Hosts[i].Place(&o)
	} else {
		o.ClientURL, o.PeerURL = "http://"+testkit.FreeAddress(c.t), "http://"+testkit.FreeAddress(c.t)
	}
	if o.TLS != nil {
		o.ClientURL, o.PeerURL = strings.Replace(o.ClientURL, "http", "https", 1), strings.Replace(o.PeerURL, "http", "https", 1)
	}
	return o
}

// names is the initial cluster of those that are members.
func (c *cluster) names() string {
	var all []string
	for _, s := range c.members {
		if !s.gone {
			all = append(all, s.options.Name+"="+s.options.PeerURL)
		}
	}
	return strings.Join(all, ",")
}

// launch starts a member's process and does not wait for it.
func (c *cluster) launch(i int) {
	c.t.Helper()
	s := c.members[i]
	m := oracle.Launch(c.t, cmp.Or(s.bin, c.bin), s.options)
	c.mu.Lock()
	defer c.mu.Unlock()
	s.Member, s.up = m, true
	s.life++
}

// kill ends members as kill -9 does, all before it waits for one.
func (c *cluster) kill(which ...int) {
	var all sync.WaitGroup
	for _, i := range which {
		all.Go(c.members[i].Kill)
	}
	all.Wait()
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, i := range which {
		c.members[i].up = false
	}
}

// pause stops a member's process; it knows nothing of the time that passes.
func (c *cluster) pause(i int) {
	c.t.Helper()
	testkit.Must(c.t, c.members[i].Pause())
	c.mu.Lock()
	defer c.mu.Unlock()
	c.members[i].up = false
}

func (c *cluster) resume(i int) {
	c.t.Helper()
	testkit.Must(c.t, c.members[i].Resume())
	c.mu.Lock()
	defer c.mu.Unlock()
	c.members[i].up = true
}

// An endpoint is a member as clients see it.
type endpoint struct {
	*oracle.Member
	number int
	life   int
}

// endpoints returns all that are members, dead or alive.
func (c *cluster) endpoints() []endpoint {
	c.mu.Lock()
	defer c.mu.Unlock()
	var all []endpoint
	for i, s := range c.members {
		if !s.gone && s.Member != nil {
			all = append(all, endpoint{s.Member, i, s.life})
		}
	}
	return all
}

// running returns the members whose processes run.
func (c *cluster) running() (which []int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i, s := range c.members {
		if s.up && !s.gone {
			which = append(which, i)
		}
	}
	return which
}

// waitServing waits until a member answers a linearizable read.
func (c *cluster) waitServing(i int) {
	c.t.Helper()
	conn := c.dial(i)
	defer conn.Close()
	testkit.Retry(c.t, fmt.Sprintf("member %d serves", i), func(ctx context.Context) error {
		if !c.members[i].Running() {
			c.t.Fatalf("member %d has ended", i)
		}
		_, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("k")})
		return err
	})
}

// dial connects to a member; the connection comes back soon when the member does, which calls wait for.
func (c *cluster) dial(i int) *grpc.ClientConn {
	c.mu.Lock()
	m := c.members[i].Member
	c.mu.Unlock()
	return m.Dial(append([]grpc.DialOption{fastReconnect, grpc.WithDefaultCallOptions(grpc.WaitForReady(true))}, c.admin...)...)
}

// status asks a member about itself.
func (c *cluster) status(ctx context.Context, i int) (*pb.StatusResponse, error) {
	conn := c.dial(i)
	defer conn.Close()
	return pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})
}

// leader waits until the members given agree on a leader among them, and
// returns its number; without any, those that run.
func (c *cluster) leader(among ...int) (leader int) {
	c.t.Helper()
	if len(among) == 0 {
		among = c.running()
	}
	testkit.Retry(c.t, fmt.Sprintf("a leader among %v", among), func(ctx context.Context) error {
		leader = -1
		var ids, terms []uint64
		for _, i := range among {
			s, err := c.status(ctx, i)
			if err != nil {
				return err
			}
			ids, terms = append(ids, s.Leader), append(terms, s.RaftTerm)
			if s.Header.MemberId == s.Leader {
				leader = i
			}
		}
		if len(slices.Compact(ids)) != 1 || len(slices.Compact(terms)) != 1 || leader < 0 {
			return fmt.Errorf("members %v: leaders %x in terms %v", among, ids, terms)
		}
		return nil
	})
	return leader
}

// follower is one of the running that does not lead.
func (c *cluster) follower() int {
	c.t.Helper()
	leader := c.leader()
	rest := slices.DeleteFunc(c.running(), func(i int) bool { return i == leader })
	return rest[c.IntN(len(rest))]
}

// others returns the members that are not among those given.
func (c *cluster) others(but ...int) (rest []int) {
	for i, s := range c.members {
		if !s.gone && !slices.Contains(but, i) {
			rest = append(rest, i)
		}
	}
	return rest
}

// checkHashes waits until all members have come to the same revision and then
// compares their hashes of everything.
func (c *cluster) checkHashes() (revision int64) {
	c.t.Helper()
	which := c.running()
	hashes := make([]*pb.HashKVResponse, len(which))
	testkit.Retry(c.t, "members come to one revision", func(ctx context.Context) error {
		for at, i := range which {
			conn := c.dial(i)
			h, err := pb.NewMaintenanceClient(conn).HashKV(ctx, &pb.HashKVRequest{})
			conn.Close()
			if err != nil {
				return fmt.Errorf("member %d: %w", i, err)
			}
			h.HashRevision = cmp.Or(h.HashRevision, h.Header.Revision) // etcd 3.5 does not set this field.
			hashes[at] = h
		}
		for at, h := range hashes {
			if h.HashRevision != hashes[0].HashRevision || h.CompactRevision != hashes[0].CompactRevision {
				return fmt.Errorf("member %d is at %d compacted %d, member %d at %d compacted %d",
					which[at], h.HashRevision, h.CompactRevision, which[0], hashes[0].HashRevision, hashes[0].CompactRevision)
			}
		}
		return nil
	})
	for at, h := range hashes {
		if h.Hash != hashes[0].Hash {
			c.t.Errorf("at revision %d member %d has hash %d, member %d has %d",
				h.HashRevision, which[at], h.Hash, which[0], hashes[0].Hash)
		}
	}
	return hashes[0].HashRevision
}
