package cluster

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/sim/plan"
)

// runLeases takes short leases, and renews each at random times until its promise runs out.
func (c *clients) runLeases() {
	for {
		l := c.newLease(2 + rand.N[int64](8))
		for c.now() < l.promised {
			c.sleep(rand.N(l.promised - c.now()))
			if rand.N(3) > 0 {
				c.request(c.pickHost(), requestTimeout, l.renew)
			}
			c.request(c.pickHost(), requestTimeout, l.verify)
		}
		time.Sleep(time.Second)
	}
}

// runLongLeases takes leases that are a little longer than the checkpoint interval, and renews each
// once, late. A renewal before the checkpoint would postpone it.
func (c *clients) runLongLeases() {
	await(time.Hour, func() bool { return c.readyAt > 0 })
	for range 4 {
		go func() {
			l := c.newLease(int64(plan.CheckpointInterval.Seconds()) + 5)
			time.Sleep(plan.CheckpointInterval - time.Second)
			c.sleep(plan.LongLeaseSpacing)
			for _, h := range c.hosts {
				go c.request(h, requestTimeout, l.renew)
			}
			for l.history != nil {
				time.Sleep(5 * time.Second)
				c.request(c.pickHost(), requestTimeout, l.verify)
			}
		}()
		time.Sleep(plan.LongLeaseSpacing)
	}
}

// A heldLease is a lease with one key, and the time until which kvd has promised to keep it.
type heldLease struct {
	*clients
	id       int64
	key      []byte
	history  *history // nil if the lease was not granted
	promised time.Duration
}

func (c *clients) newLease(ttl int64) *heldLease {
	l := &heldLease{clients: c}
	c.request(c.pickHost(), requestTimeout, func(ctx context.Context, e *endpoint) {
		x := newExchange(e.host)
		sent := c.now()
		granted, err := pb.NewLeaseClient(e).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: ttl})
		if err != nil {
			return
		}
		l.id = granted.ID
		l.key = fmt.Appendf(nil, "lease/%x", granted.ID)
		put, err := pb.NewKVClient(e).Put(ctx, &pb.PutRequest{Key: l.key, Value: c.newValue(0), Lease: l.id})
		if err == nil && x.answeredBy(put.Header) {
			l.history = x.history
			l.promised = sent + time.Duration(granted.TTL)*time.Second
		}
	})
	return l
}

func (l *heldLease) renew(ctx context.Context, e *endpoint) {
	x := newExchange(e.host)
	sent := l.now()
	stream, err := pb.NewLeaseClient(e).LeaseKeepAlive(ctx)
	if err != nil || stream.Send(&pb.LeaseKeepAliveRequest{ID: l.id}) != nil {
		return
	}
	response, err := stream.Recv()
	if err == nil && x.answeredBy(response.Header) && x.history == l.history {
		l.expect(response.TTL > 0, e.host)
		l.promised = max(l.promised, sent+time.Duration(response.TTL)*time.Second)
	}
}

func (l *heldLease) verify(ctx context.Context, e *endpoint) {
	x := newExchange(e.host)
	response, err := pb.NewKVClient(e).Range(ctx, &pb.RangeRequest{Key: l.key})
	if err == nil && x.answeredBy(response.Header) && x.history == l.history {
		l.expect(len(response.Kvs) > 0, e.host)
	}
}

func (l *heldLease) expect(exists bool, at *host) {
	if early := l.promised - l.now(); !exists && early > 0 {
		l.failf(plan.LeaseEndedEarly, "%v finds that lease %x has ended, %v before its promise", at, l.id, early)
	}
	l.count(plan.CheckedLeases)
}
