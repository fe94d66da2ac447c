package robust

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

const (
	leaseHolders = 2
	leaseSpace   = "lease/"
	leaseTTL     = 2 // seconds; the minimum that the election timeout allows
)

// A heldLease is a lease as its holder knows it: alive at least until Until.
type heldLease struct {
	ID      int64
	Key     string
	Until   time.Duration // the start of the last successful grant or renewal, and the TTL
	Renewed int
	Lost    string `json:",omitempty"` // why it is known to be gone too early
}

// A leaseHolder repeatedly grants a lease, renews it a few times through random members, and lets it expire.
type leaseHolder struct {
	*rand.Rand
	load   *load
	conns  connections
	leases []*heldLease
}

func (n *leaseHolder) run() {
	defer n.conns.close()
	for !n.load.stopped() {
		one := &heldLease{ID: n.Int64()>>1 | 1}
		one.Key = fmt.Sprintf("%s%d", leaseSpace, one.ID)
		if !n.grant(one) {
			n.load.sleep(100 * time.Millisecond)
			continue
		}
		n.leases = append(n.leases, one)
		for range n.IntN(6) {
			n.load.sleep(200*time.Millisecond + time.Duration(n.Int64N(int64(800*time.Millisecond))))
			if n.load.stopped() || !n.renew(one) {
				break
			}
		}
	}
}

// grant grants the lease and attaches its key. If it fails, the lease may exist without the key, and expires.
func (n *leaseHolder) grant(one *heldLease) bool {
	ctx, cancel := context.WithTimeout(context.Background(), clientTimeout)
	defer cancel()
	start := n.load.now()
	r, err := pb.NewLeaseClient(n.any()).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: one.ID, TTL: leaseTTL})
	if err != nil {
		return false
	}
	one.Until = start + time.Duration(r.TTL)*time.Second
	_, err = pb.NewKVClient(n.any()).Put(ctx, &pb.PutRequest{Key: []byte(one.Key), Lease: one.ID})
	return err == nil
}

// renew renews the lease on a new stream. It returns false if the lease is known to have expired.
func (n *leaseHolder) renew(one *heldLease) bool {
	ctx, cancel := context.WithTimeout(context.Background(), clientTimeout)
	defer cancel()
	start := n.load.now()
	stream, err := pb.NewLeaseClient(n.any()).LeaseKeepAlive(ctx)
	if err == nil {
		err = stream.Send(&pb.LeaseKeepAliveRequest{ID: one.ID})
	}
	if err != nil {
		return true
	}
	r, err := stream.Recv()
	if err != nil {
		return true
	}
	if r.Header.GetMemberId() == n.load.isolatedEtcd.Load() {
		return true
	}
	if r.TTL <= 0 {
		if now := n.load.now(); now < one.Until {
			one.Lost = fmt.Sprintf("said to be gone at %s", now)
		}
		return false
	}
	one.Renewed++
	one.Until = start + time.Duration(r.TTL)*time.Second
	return true
}

func (n *leaseHolder) any() *grpc.ClientConn {
	endpoints := n.load.Endpoints()
	return n.conns.to(endpoints[n.IntN(len(endpoints))])
}
