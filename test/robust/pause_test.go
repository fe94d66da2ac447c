package robust

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// A leader that was paused for longer than an election does not know of the new leader when it resumes. It
// must neither serve stale reads nor revoke leases that were renewed meanwhile. (etcd 3.7.5 sometimes revokes
// them.)
func TestPausedLeaderActsOnNoStaleState(t *testing.T) {
	t.Parallel()
	c := newCluster(t, oracle.ClusterOptions{Size: 3})
	l := c.load()
	const ttl = 8 // seconds: so long may a busy machine keep from a renewal
	for range rounds(t) {
		l.waitWrites(0, 1, 2)
		old := c.AgreedLeader()
		rest := c.Others(old)
		key := []byte("pause/key")
		lease := int64(c.Uint32()) | 1
		conn := c.Dial(old)
		testkit.Must(t, errOf(pb.NewLeaseClient(conn).LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: lease, TTL: ttl})))
		testkit.Must(t, errOf(pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: key, Value: []byte("old"), Lease: lease})))
		end := c.keepAlive(lease, rest)
		c.Pause(old)
		c.AgreedLeader(rest...)
		testkit.Retry(c.t, "the new leader takes a write", func(ctx context.Context) error {
			return errOf(pb.NewKVClient(c.Dial(rest[0])).Put(ctx, &pb.PutRequest{Key: key, Value: []byte("new"), Lease: lease}))
		})
		reads := c.queueReads(old, key)
		l.waitWrites(rest...)
		l.runFor((ttl + 1) * time.Second) // the old leader would have ended the lease by now
		c.Resume(old)
		reads()
		l.waitWrites(0, 1, 2)
		l.runFor(leaseTTL * time.Second)
		end()
		r := testkit.Value(pb.NewKVClient(c.Dial(rest[0])).Range(t.Context(), &pb.RangeRequest{Key: key}))(t)
		if len(r.Kvs) != 1 {
			t.Error("a lease that was renewed all the time has ended")
		}
		if err := errOf(pb.NewLeaseClient(c.Dial(rest[0])).LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: lease})); err != nil {
			t.Error(err)
		}
	}
	l.finish()
}

// queueReads sends linearizable reads to a paused member, so that they are in its sockets when it resumes.
// The returned function waits for the responses, each of which must be the new value or an error.
func (c *cluster) queueReads(member int, key []byte) (answers func()) {
	var all sync.WaitGroup
	for range 20 {
		conn := c.Members[member].Dial()
		all.Go(func() {
			ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
			defer cancel()
			for range 3 {
				r, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: key})
				if err == nil && (len(r.Kvs) != 1 || string(r.Kvs[0].Value) != "new") {
					c.t.Errorf("a paused leader reads %v when it resumes", r.Kvs)
				}
			}
		})
	}
	return all.Wait
}

// keepAlive renews a lease through the members given until the end that it
// returns.
func (c *cluster) keepAlive(lease int64, through []int) (end func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var both sync.WaitGroup
	for _, i := range through {
		client := pb.NewLeaseClient(c.Dial(i))
		both.Go(func() {
			for ctx.Err() == nil {
				if err := renewOnce(ctx, client, lease); err != nil && ctx.Err() == nil {
					c.t.Logf("renew through member %d: %v", i, err)
				}
				time.Sleep(150 * time.Millisecond)
			}
		})
	}
	return func() {
		cancel()
		both.Wait()
	}
}

func renewOnce(ctx context.Context, client pb.LeaseClient, lease int64) error {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	stream, err := client.LeaseKeepAlive(ctx)
	if err != nil {
		return err
	}
	if err := stream.Send(&pb.LeaseKeepAliveRequest{ID: lease}); err != nil {
		return err
	}
	r, err := stream.Recv()
	if err == nil && r.TTL <= 0 {
		err = fmt.Errorf("the lease is gone")
	}
	return err
}

// A paused follower resumes as a follower, and does not depose the leader.
func TestPausedFollowerCausesNoElection(t *testing.T) {
	t.Parallel()
	c := newCluster(t, oracle.ClusterOptions{Size: 3, Args: electionFlag(longElection)})
	l := c.load()
	l.waitWrites(0, 1, 2)
	i := c.follower()
	before := c.term()
	c.Pause(i)
	l.runFor(2 * longElection)
	c.Resume(i)
	l.waitWrites(0, 1, 2)
	if after := c.term(); after != before {
		t.Errorf("term %d, before it was stopped %d", after, before)
	}
	l.finish()
}

// term is the one that the members agree on.
func (c *cluster) term() uint64 {
	c.t.Helper()
	s := testkit.Value(c.Status(context.Background(), c.AgreedLeader()))(c.t)
	return s.RaftTerm
}
