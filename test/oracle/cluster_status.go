package oracle

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"kvd/internal/testkit"
)

// FastReconnect makes a client reconnect soon after its member is back.
func FastReconnect() grpc.DialOption {
	return grpc.WithConnectParams(grpc.ConnectParams{
		Backoff:           backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1.5, MaxDelay: 300 * time.Millisecond},
		MinConnectTimeout: 5 * time.Second, // for a running member on a busy machine
	})
}

// Client is like Member.Client for member i, but the client ends with t.
func (c *Cluster) Client(t testing.TB, i int) *clientv3.Client {
	t.Helper()
	return c.Members[i].client(t)
}

// Dial connects to member i. Calls wait while the member is down.
func (c *Cluster) Dial(i int) *grpc.ClientConn {
	options := []grpc.DialOption{FastReconnect(), grpc.WithDefaultCallOptions(grpc.WaitForReady(true))}
	return c.copyMembers()[i].Dial(append(options, c.admin...)...)
}

// WaitServing waits until member i responds to a linearizable read.
func (c *Cluster) WaitServing(i int) {
	c.t.Helper()
	conn := c.Dial(i)
	defer conn.Close()
	testkit.Retry(c.t, fmt.Sprintf("member %d serves", i), func(ctx context.Context) error {
		if !c.Members[i].Running() {
			c.t.Fatalf("member %d has exited", i)
		}
		_, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("k")})
		return err
	})
}

// Status returns the status of member i.
func (c *Cluster) Status(ctx context.Context, i int) (*pb.StatusResponse, error) {
	conn := c.Dial(i)
	defer conn.Close()
	return pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})
}

// Statuses returns the status of each member, or nil for one that does not respond within two seconds.
func (c *Cluster) Statuses(ctx context.Context) []*pb.StatusResponse {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	statuses := make([]*pb.StatusResponse, len(c.Members))
	var asking sync.WaitGroup
	for i, m := range c.Members {
		if m.Running() {
			asking.Go(func() { statuses[i], _ = c.Status(ctx, i) })
		}
	}
	asking.Wait()
	return statuses
}

// Leader waits until a running member reports that it is the leader, and returns it.
func (c *Cluster) Leader() *Member {
	c.t.Helper()
	var leader int
	testkit.Retry(c.t, "a leader", func(ctx context.Context) (err error) {
		leader, err = c.leader(ctx)
		return err
	})
	return c.Members[leader]
}

// leader returns the member that reports that it is the leader. If several do, it chooses the latest term.
func (c *Cluster) leader(ctx context.Context) (int, error) {
	leader := -1
	var term uint64
	for i, s := range c.Statuses(ctx) {
		if s.GetLeader() != 0 && s.GetLeader() == s.GetHeader().GetMemberId() && s.GetRaftTerm() > term {
			leader, term = i, s.GetRaftTerm()
		}
	}
	if leader < 0 {
		return 0, errors.New("no member leads")
	}
	return leader, nil
}

// atLeader calls do with a connection to the leader.
func (c *Cluster) atLeader(ctx context.Context, do func(*grpc.ClientConn) error) error {
	leader, err := c.leader(ctx)
	if err != nil {
		return err
	}
	conn := c.Dial(leader)
	defer conn.Close()
	return do(conn)
}

// MoveLeader makes member i the leader, if it is not.
func (c *Cluster) MoveLeader(i int) {
	c.t.Helper()
	testkit.Retry(c.t, c.Members[i].Name+" leads", func(ctx context.Context) error {
		status, err := c.Status(ctx, i)
		if err != nil || status.Leader == status.Header.GetMemberId() {
			return err
		}
		err = c.atLeader(ctx, func(conn *grpc.ClientConn) error {
			_, err := pb.NewMaintenanceClient(conn).MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: status.Header.GetMemberId()})
			return err
		})
		return cmp.Or(err, errors.New("another member leads"))
	})
}

// AgreedLeader waits until the given members agree on a leader among them, and returns it. The default
// is the members that are up.
func (c *Cluster) AgreedLeader(among ...int) (leader int) {
	c.t.Helper()
	if len(among) == 0 {
		among = c.Up()
	}
	testkit.Retry(c.t, fmt.Sprintf("a leader among %v", among), func(ctx context.Context) error {
		var statuses []*pb.StatusResponse
		for _, i := range among {
			s, err := c.Status(ctx, i)
			if err != nil {
				return err
			}
			statuses = append(statuses, s)
		}
		at, err := LeaderOf(statuses)
		if err == nil {
			leader = among[at]
		}
		return err
	})
	return leader
}

// LeaderOf returns the index of the member that all statuses name as the leader of the same term. A nil status stands
// for a member that did not respond.
func LeaderOf(statuses []*pb.StatusResponse) (int, error) {
	leader := -1
	var ids, terms []uint64
	for i, s := range statuses {
		ids = append(ids, s.GetLeader())
		terms = append(terms, s.GetRaftTerm())
		if s.GetLeader() != 0 && s.GetLeader() == s.GetHeader().GetMemberId() {
			leader = i
		}
	}
	if leader < 0 || slices.Min(ids) != slices.Max(ids) || slices.Min(terms) != slices.Max(terms) {
		return -1, fmt.Errorf("the members name the leaders %x in the terms %v", ids, terms)
	}
	return leader, nil
}

// CheckHashes waits until the members that are up have the same revision, compares their hashes, and
// returns that revision. No client may write meanwhile.
func (c *Cluster) CheckHashes() (revision int64) {
	c.t.Helper()
	which := c.Up()
	hashes := make([]*pb.HashKVResponse, len(which))
	testkit.Retry(c.t, "the members reach the same revision", func(ctx context.Context) error {
		for at, i := range which {
			conn := c.Dial(i)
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
