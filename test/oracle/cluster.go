package oracle

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
)

// SettleWithin bounds the waits of a Cluster for what takes elections and
// heartbeats: a leader, a change of the membership that is allowed by now.
const SettleWithin = testkit.Timeout

// ClusterOptions say how a cluster is started. A zero field takes the default
// named beside it.
type ClusterOptions struct {
	Size   int                     // 3, or the number of binaries
	Token  string                  // kvd-test
	Args   []string                // more flags for each member
	Member func(i int, o *Options) // changes the options of member i, before anything runs
}

// A Cluster is several servers that know each other. The methods are for one
// goroutine, the members' own for any.
type Cluster struct {
	Members []*Member // m1, m2, … in the order they came; those removed too
	Token   string
	Args    []string // for members that come later, too

	t     testing.TB
	mu    sync.Mutex
	conns map[*Member]*clientv3.Client // one each, for our own questions
}

// StartCluster runs a new cluster, of one binary for all members or of one
// for each, and returns when all of them are ready and have found a leader.
// They are killed with the test; their logs are printed if it fails.
func StartCluster(t testing.TB, binaries []Binary, o ClusterOptions) *Cluster {
	t.Helper()
	c := LaunchCluster(t, binaries, o)
	for _, m := range c.Members {
		m.WaitReady()
	}
	for _, m := range c.Members {
		c.Published(m)
	}
	return c
}

// LaunchCluster is StartCluster that waits for nothing.
func LaunchCluster(t testing.TB, binaries []Binary, o ClusterOptions) *Cluster {
	t.Helper()
	size := max(o.Size, len(binaries))
	if o.Size == 0 && len(binaries) == 1 {
		size = 3
	}
	c := &Cluster{Token: o.Token, Args: o.Args, t: t, conns: map[*Member]*clientv3.Client{}}
	options := make([]Options, size)
	var initial []string
	for i := range options {
		m := &options[i]
		*m = Options{Name: memberName(i), Token: o.Token, Args: slices.Clone(o.Args)}
		for _, url := range []*string{&m.ClientURL, &m.PeerURL} {
			*url = "http://" + testkit.FreeAddress(t)
		}
		if o.Member != nil {
			o.Member(i, m)
		}
		initial = append(initial, m.Name+"="+m.PeerURL)
	}
	for i, m := range options {
		m.Cluster = strings.Join(initial, ",")
		c.Members = append(c.Members, Launch(t, binaries[min(i, len(binaries)-1)], m))
	}
	return c
}

// Client returns a client of one member that ends with t. The client library
// retries nothing at another member, as it knows no other.
func (c *Cluster) Client(t testing.TB, i int) *clientv3.Client {
	t.Helper()
	return c.Members[i].client(t)
}

// conn is the client of our own questions to a member.
func (c *Cluster) conn(m *Member) *clientv3.Client {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.conns[m] == nil {
		c.conns[m] = NewClient(c.t, clientv3.Config{Endpoints: []string{m.ClientURL}})
	}
	return c.conns[m]
}

// Leader waits for a leader that runs and returns it.
func (c *Cluster) Leader() *Member {
	c.t.Helper()
	var leader *Member
	testkit.Retry(c.t, "a leader", func(ctx context.Context) error {
		var err error
		leader, err = c.leader(ctx)
		return err
	})
	return leader
}

// MoveLeader makes member i the leader, if it is not.
func (c *Cluster) MoveLeader(i int) {
	c.t.Helper()
	testkit.Retry(c.t, c.Members[i].Name+" leads", func(ctx context.Context) error {
		status, err := c.conn(c.Members[i]).Status(ctx, c.Members[i].ClientURL)
		if err != nil || status.Leader == status.Header.GetMemberId() {
			return err
		}
		leader, err := c.leader(ctx)
		if err == nil {
			_, err = c.conn(leader).MoveLeader(ctx, status.Header.GetMemberId())
		}
		return cmp.Or(err, errors.New("another member leads"))
	})
}

var errNoLeader = errors.New("no member leads")

// leader asks all members at once; of two that say they lead, it is the one
// of the later term.
func (c *Cluster) leader(ctx context.Context) (*Member, error) {
	answers := c.Statuses(ctx)
	var leader *Member
	var term uint64
	for i, s := range answers {
		if s.GetLeader() != 0 && s.GetLeader() == s.GetHeader().GetMemberId() && s.GetRaftTerm() > term {
			leader, term = c.Members[i], s.GetRaftTerm()
		}
	}
	if leader == nil {
		return nil, errNoLeader
	}
	return leader, nil
}

// Statuses returns what each member answers to Status; nil for one that
// does not answer within two seconds.
func (c *Cluster) Statuses(ctx context.Context) []*pb.StatusResponse {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	answers := make([]*pb.StatusResponse, len(c.Members))
	var asked sync.WaitGroup
	for i, m := range c.Members {
		if !m.Running() {
			continue
		}
		client := c.conn(m)
		asked.Go(func() {
			if s, err := client.Status(ctx, m.ClientURL); err == nil {
				answers[i] = (*pb.StatusResponse)(s)
			}
		})
	}
	asked.Wait()
	return answers
}

// AddMember adds a member through the leader, as soon as the cluster allows
// it, starts it and returns when it is ready. Options.Learner makes it a
// learner.
func (c *Cluster) AddMember(bin Binary, o Options) *Member {
	c.t.Helper()
	o = c.named(o)
	testkit.Retry(c.t, "the addition of "+o.Name, func(ctx context.Context) error {
		leader, err := c.leader(ctx)
		if err != nil {
			return err
		}
		add := c.conn(leader).MemberAdd
		if o.Learner {
			add = c.conn(leader).MemberAddAsLearner
		}
		_, err = add(ctx, []string{o.PeerURL})
		if errors.Is(err, rpctypes.ErrPeerURLExist) {
			return nil // an earlier try of ours came through
		}
		return err
	})
	return c.join(bin, o)
}

// Join starts a member that somebody has added with the peer URL of o, and
// returns when it is ready.
func (c *Cluster) Join(bin Binary, o Options) *Member {
	c.t.Helper()
	return c.join(bin, c.named(o))
}

func (c *Cluster) join(bin Binary, o Options) *Member {
	c.t.Helper()
	testkit.Retry(c.t, "the member list", func(ctx context.Context) error {
		leader, err := c.leader(ctx)
		if err != nil {
			return err
		}
		list, err := c.conn(leader).MemberList(ctx)
		if err != nil {
			return err
		}
		o.Cluster, err = initialCluster(list.Members, o)
		return err
	})
	m := Start(c.t, bin, o)
	c.Members = append(c.Members, m)
	c.Published(m)
	return m
}

// Published waits until the cluster knows the member by its name. A member of
// kvd serves clients before that.
func (c *Cluster) Published(m *Member) {
	c.t.Helper()
	testkit.Retry(c.t, "the name of "+m.Name, func(ctx context.Context) error {
		leader, err := c.leader(ctx)
		if err != nil {
			return err
		}
		list, err := c.conn(leader).MemberList(ctx)
		if err != nil {
			return err
		}
		for _, known := range list.Members {
			if known.GetName() == m.Name {
				return nil
			}
		}
		return fmt.Errorf("%d members are known, and none by that name", len(list.Members))
	})
}

// named completes what must be known before the member starts.
func (c *Cluster) named(o Options) Options {
	c.t.Helper()
	if o.Name == "" {
		o.Name = memberName(len(c.Members))
	}
	if o.PeerURL == "" {
		o.PeerURL = "http://" + testkit.FreeAddress(c.t)
	}
	if o.Token == "" {
		o.Token = c.Token
	}
	o.Existing = true
	o.Args = append(slices.Clone(c.Args), o.Args...)
	return o
}

// initialCluster is the flag of a member that joins those of the list.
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
		return "", fmt.Errorf("nobody has added a member with peer URL %s", o.PeerURL)
	}
	return strings.Join(parts, ","), nil
}

func memberName(i int) string { return fmt.Sprintf("m%d", i+1) }
