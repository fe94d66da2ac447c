package oracle

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"kvd/internal/testkit"
)

// SettleTimeout bounds the waits for an election, a membership change or the end of a process.
const SettleTimeout = testkit.Timeout

// ClusterOptions configure a cluster. The comments give the defaults for zero fields.
type ClusterOptions struct {
	Size   int                     // default: 3, or the number of binaries
	Token  string                  // default: kvd-test
	Args   []string                // more flags for each member, also for later ones
	Net    *Network                // member i runs on host i; default: loopback
	Admin  []grpc.DialOption       // more options for Cluster.Dial, such as an administrator's credentials
	Member func(i int, o *Options) // changes the options of member i in NewMember
}

// A Cluster is a set of server processes that form one cluster. Methods identify a member by its index in Members.
//
// Only the test's goroutine may change the cluster. Other goroutines may call Dial, Status, Up and
// Endpoints meanwhile.
type Cluster struct {
	Members []*Member // m1, m2, … in the order in which they were added; removed ones stay
	Args    []string  // as in ClusterOptions
	Net     *Network  // as in ClusterOptions

	t         testing.TB
	token     string
	admin     []grpc.DialOption
	configure func(i int, o *Options)
	mu        sync.Mutex // guards Members against Append and Replace
}

// StartCluster starts a new cluster, with one binary for all members or one for each. It returns when all members
// are ready and have a leader. They are killed when the test ends, and their logs are printed if it fails.
func StartCluster(t testing.TB, binaries []Binary, o ClusterOptions) *Cluster {
	t.Helper()
	c := LaunchCluster(t, binaries, o)
	for _, m := range c.Members {
		m.WaitReady()
	}
	for _, m := range c.Members {
		c.WaitPublished(m)
	}
	return c
}

// LaunchCluster is like StartCluster, but does not wait.
func LaunchCluster(t testing.TB, binaries []Binary, o ClusterOptions) *Cluster {
	t.Helper()
	size := max(o.Size, len(binaries))
	if o.Size == 0 && len(binaries) == 1 {
		size = 3
	}
	c := NewCluster(t, o)
	for i := range size {
		c.Append(c.NewMember(i, binaries[min(i, len(binaries)-1)]))
	}
	for i, m := range c.Members {
		m.Cluster = c.InitialCluster()
		c.Launch(i)
	}
	return c
}

// NewCluster returns a cluster without members, for a test that calls NewMember, Append and Launch itself.
func NewCluster(t testing.TB, o ClusterOptions) *Cluster {
	return &Cluster{Args: o.Args, Net: o.Net, t: t, token: o.Token, admin: o.Admin, configure: o.Member}
}

// NewMember chooses the name, addresses and data directory of member i. It starts nothing.
func (c *Cluster) NewMember(i int, bin Binary) *Member {
	c.t.Helper()
	o := Options{Name: memberName(i), DataDir: filepath.Join(c.t.TempDir(), "data"), Token: c.token, Args: slices.Clone(c.Args)}
	if c.Net != nil {
		c.Net.Hosts[i].Place(&o)
	} else {
		o.ClientURL = "http://" + testkit.FreeAddress(c.t)
		o.PeerURL = "http://" + testkit.FreeAddress(c.t)
	}
	if c.configure != nil {
		c.configure(i, &o)
	}
	return &Member{Server: Server{Options: o, Binary: bin}, t: c.t}
}

func memberName(i int) string { return fmt.Sprintf("m%d", i+1) }

// Append adds m to Members, and returns its index. It does not tell the servers.
func (c *Cluster) Append(m *Member) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.Members = append(c.Members, m)
	return len(c.Members) - 1
}

// Replace makes m member i. It does not tell the servers.
func (c *Cluster) Replace(i int, m *Member) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.Members[i] = m
}

// copyMembers returns Members for any goroutine.
func (c *Cluster) copyMembers() []*Member {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.Members)
}

// InitialCluster returns the value of --initial-cluster that lists the members.
func (c *Cluster) InitialCluster() string {
	var servers []*Server
	for _, i := range c.Others() {
		servers = append(servers, &c.Members[i].Server)
	}
	return InitialCluster(servers...)
}

// Others returns the members except the given ones.
func (c *Cluster) Others(except ...int) (rest []int) {
	for i, m := range c.copyMembers() {
		if !m.Retired() && !slices.Contains(except, i) {
			rest = append(rest, i)
		}
	}
	return rest
}

// Up returns the members that should be serving; see Member.Up.
func (c *Cluster) Up() (up []int) {
	for i, m := range c.copyMembers() {
		if m.Up() && !m.Retired() {
			up = append(up, i)
		}
	}
	return up
}

// An Endpoint is a member as a client sees it at one time.
type Endpoint struct {
	*Member
	Index       int
	Incarnation int    // changes whenever the test starts the member
	BinaryName  string // the Name of the binary that runs in this incarnation
}

// Endpoints returns the members that have been started, whether or not they still run.
func (c *Cluster) Endpoints() (all []Endpoint) {
	for i, m := range c.copyMembers() {
		if p := m.current(); p.cmd != nil && !m.Retired() {
			all = append(all, Endpoint{m, i, p.incarnation, p.binaryName})
		}
	}
	return all
}

// Launch starts member i with its current options and binary, and does not wait for it. Unlike
// Member.Relaunch, it begins a new log.
func (c *Cluster) Launch(i int) {
	c.t.Helper()
	testkit.Must(c.t, c.Members[i].launch())
}

// Kill sends SIGKILL to all the given members at once, and waits until they have ended.
func (c *Cluster) Kill(which ...int) {
	var killing sync.WaitGroup
	for _, i := range which {
		killing.Go(c.Members[i].Kill)
	}
	killing.Wait()
}

// Pause stops the process of member i, which does not count as up until Resume.
func (c *Cluster) Pause(i int) {
	c.t.Helper()
	testkit.Must(c.t, c.Members[i].Pause())
	c.Members[i].setPaused(true)
}

// Resume ends a Pause.
func (c *Cluster) Resume(i int) {
	c.t.Helper()
	testkit.Must(c.t, c.Members[i].Resume())
	c.Members[i].setPaused(false)
}

// AddMember adds a member through the leader, as soon as the cluster allows
// it, starts it and returns when it is ready. Options.Learner makes it a
// learner.
func (c *Cluster) AddMember(bin Binary, o Options) *Member {
	c.t.Helper()
	o = c.withJoinDefaults(o)
	request := &pb.MemberAddRequest{PeerURLs: []string{o.PeerURL}, IsLearner: o.Learner}
	testkit.Retry(c.t, "the addition of "+o.Name, func(ctx context.Context) error {
		return c.atLeader(ctx, func(conn *grpc.ClientConn) error {
			_, err := pb.NewClusterClient(conn).MemberAdd(ctx, request)
			if errors.Is(rpctypes.Error(err), rpctypes.ErrPeerURLExist) {
				return nil // An earlier attempt has succeeded.
			}
			return err
		})
	})
	return c.join(bin, o)
}

// Join starts a member that the test has added with the peer URL of o, and
// returns when it is ready.
func (c *Cluster) Join(bin Binary, o Options) *Member {
	c.t.Helper()
	return c.join(bin, c.withJoinDefaults(o))
}

func (c *Cluster) join(bin Binary, o Options) *Member {
	c.t.Helper()
	testkit.Retry(c.t, "the member list", func(ctx context.Context) error {
		list, err := c.memberList(ctx)
		if err == nil {
			o.Cluster, err = initialCluster(list, o)
		}
		return err
	})
	m := Start(c.t, bin, o)
	c.Append(m)
	c.WaitPublished(m)
	return m
}

// WaitStreams waits until the members of a new cluster have opened all streams to each other. They serve before that.
func (c *Cluster) WaitStreams() {
	c.t.Helper()
	const streamsPerPeer = 4 // two in each direction
	for _, m := range c.Members {
		testkit.Eventually(c.t, m.Name+" has all its streams", func() bool {
			return strings.Count(m.Log(), "established TCP streaming connection") >= streamsPerPeer*(len(c.Members)-1)
		})
	}
}

// WaitPublished waits until the member list shows the member's name. A kvd member serves clients before that.
func (c *Cluster) WaitPublished(m *Member) {
	c.t.Helper()
	testkit.Retry(c.t, "the name of "+m.Name, func(ctx context.Context) error {
		list, err := c.memberList(ctx)
		if err == nil && !slices.ContainsFunc(list, func(known *pb.Member) bool { return known.GetName() == m.Name }) {
			err = fmt.Errorf("%d members are known, and none has that name", len(list))
		}
		return err
	})
}

func (c *Cluster) memberList(ctx context.Context) (members []*pb.Member, err error) {
	err = c.atLeader(ctx, func(conn *grpc.ClientConn) error {
		list, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
		members = list.GetMembers()
		return err
	})
	return members, err
}

// withJoinDefaults fills in the options that must be known before a joining member starts.
func (c *Cluster) withJoinDefaults(o Options) Options {
	c.t.Helper()
	if o.Name == "" {
		o.Name = memberName(len(c.Members))
	}
	if o.PeerURL == "" {
		o.PeerURL = "http://" + testkit.FreeAddress(c.t)
	}
	if o.Token == "" {
		o.Token = c.token
	}
	o.Existing = true
	o.Args = append(slices.Clone(c.Args), o.Args...)
	return o
}

// initialCluster returns the value of --initial-cluster for a member that joins the given members.
func initialCluster(members []*pb.Member, o Options) (string, error) {
	var parts []string
	found := false
	for _, m := range members {
		name := m.GetName()
		switch {
		case slices.Contains(m.GetPeerURLs(), o.PeerURL):
			name, found = o.Name, true
		case name == "": // not started yet either; only its URLs are compared
			name = fmt.Sprintf("unstarted-%x", m.GetID())
		}
		for _, url := range m.GetPeerURLs() {
			parts = append(parts, name+"="+url)
		}
	}
	if !found {
		return "", fmt.Errorf("no member was added with peer URL %s", o.PeerURL)
	}
	return strings.Join(parts, ","), nil
}
