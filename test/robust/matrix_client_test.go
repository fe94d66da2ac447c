package robust

import (
	"context"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"kvd/test/oracle"
)

const (
	requestInterval = 100 * time.Millisecond
	requestTimeout  = 5 * time.Second
	streamInterval  = 500 * time.Millisecond // between two new watches, and between two new leases

	// patientInterval is so short that a put reaches a member that accepts requests for only 200 ms.
	patientInterval = 40 * time.Millisecond

	// sampleRequestTimeout allows for a busy machine. Only early requests can exceed it within faultDuration.
	sampleRequestTimeout = 12 * time.Second
)

// A balancedClient uses a cluster as an application does: through one clientv3.Client that knows all
// endpoints, with the library's balancer, retries and reconnection delays. It keeps opening watches
// and leases, each on a stream of its own, because the balancer chooses a member once per stream.
type balancedClient struct {
	client  *clientv3.Client
	timeout time.Duration // of a request
	cancel  context.CancelFunc
	running sync.WaitGroup

	failedRequests, canceledWatches, lostLeases atomic.Int64
}

// clientErrors counts what a balancedClient could not hide from its application.
type clientErrors struct{ failedRequests, canceledWatches, lostLeases int }

// clientOfAllMembers returns a client that knows all endpoints.
func clientOfAllMembers(c *cluster, dialTimeout time.Duration) *clientv3.Client {
	members := map[string]*oracle.Member{}
	config := clientv3.Config{DialTimeout: dialTimeout}
	for _, m := range c.Members {
		members[m.Address()] = m
		config.Endpoints = append(config.Endpoints, m.ClientURL)
	}
	connect := func(ctx context.Context, address string) (net.Conn, error) {
		return members[address].Connect(ctx, address)
	}
	config.DialOptions = []grpc.DialOption{grpc.WithContextDialer(connect)}
	return oracle.NewClient(c.t, config)
}

// startBalancedClient returns a client that runs until its stop method is called or the test ends.
func startBalancedClient(c *cluster, timeout time.Duration) *balancedClient {
	ctx, cancel := context.WithCancel(c.t.Context())
	b := &balancedClient{client: clientOfAllMembers(c, timeout), timeout: timeout, cancel: cancel}
	c.t.Cleanup(b.running.Wait)
	b.repeat(ctx, requestInterval, b.request, &b.failedRequests)
	b.repeat(ctx, streamInterval, b.watch, &b.canceledWatches)
	b.repeat(ctx, streamInterval, b.keepLease, &b.lostLeases)
	return b
}

// stop abandons the operations in progress, and returns how many had failed.
func (b *balancedClient) stop() clientErrors {
	b.cancel()
	b.running.Wait()
	return clientErrors{int(b.failedRequests.Load()), int(b.canceledWatches.Load()), int(b.lostLeases.Load())}
}

// A clientOperation is the nth request, watch or lease of a balancedClient.
type clientOperation func(ctx context.Context, n int) (ok bool)

// repeat starts an operation at an interval, and counts the operations that fail before ctx ends.
func (b *balancedClient) repeat(ctx context.Context, interval time.Duration, do clientOperation, failures *atomic.Int64) {
	b.running.Go(func() {
		for n := 0; waited(ctx, interval); n++ {
			b.running.Go(func() {
				if !do(ctx, n) && ctx.Err() == nil {
					failures.Add(1)
				}
			})
		}
	})
}

// request alternates between puts and linearizable reads.
func (b *balancedClient) request(ctx context.Context, n int) (ok bool) {
	ctx, cancel := context.WithTimeout(ctx, b.timeout)
	defer cancel()
	if n%2 == 0 {
		return errOf(b.client.Put(ctx, "balanced", fmt.Sprint(n))) == nil
	}
	return errOf(b.client.Get(ctx, "balanced")) == nil
}

// watch holds a watch that requires a leader, as those of kube-apiserver do, until the watch ends.
func (b *balancedClient) watch(ctx context.Context, _ int) (ok bool) {
	watcher := clientv3.NewWatcher(b.client)
	defer watcher.Close()
	for range watcher.Watch(clientv3.WithRequireLeader(ctx), "idle") {
		continue
	}
	return false
}

// keepLease renews a new lease until the library gives it up. A grant that fails is a failed request.
func (b *balancedClient) keepLease(ctx context.Context, _ int) (ok bool) {
	leases := clientv3.NewLease(b.client)
	defer leases.Close()
	grantCtx, cancel := context.WithTimeout(ctx, b.timeout)
	defer cancel()
	lease, err := leases.Grant(grantCtx, int64(renewedTTL.Seconds()))
	if err != nil {
		if ctx.Err() == nil {
			b.failedRequests.Add(1)
		}
		return true
	}
	renewals, err := leases.KeepAlive(ctx, lease.ID)
	if err != nil {
		return false
	}
	for range renewals {
		continue
	}
	return false
}

// patientClients see the harm that fails no request. One knows all endpoints, and sends one put after
// another without a deadline. Each of the others holds a session at one member, from before the fault.
type patientClients struct {
	sessions []func() (isLost bool)
	cancel   context.CancelFunc
	writing  sync.WaitGroup
	slowest  time.Duration // belongs to the writer until it has stopped
}

func startPatientClients(c *cluster, sessionsAt []int) *patientClients {
	ctx, cancel := context.WithCancel(c.t.Context())
	p := &patientClients{cancel: cancel}
	for _, i := range sessionsAt {
		p.sessions = append(p.sessions, oracle.HoldSession(c.t, c.Members[i].Client(), renewedTTL))
	}
	client := clientOfAllMembers(c, requestTimeout)
	c.t.Cleanup(p.writing.Wait)
	p.writing.Go(func() {
		for waited(ctx, patientInterval) {
			began := time.Now()
			client.Put(ctx, "patient", "") // The wait counts, however it ends.
			p.slowest = max(p.slowest, time.Since(began))
		}
	})
	return p
}

// stop abandons the put in progress, which counts with the time that it has waited.
func (p *patientClients) stop() (slowestRequest time.Duration, lostSessions int) {
	p.cancel()
	p.writing.Wait()
	for _, isLost := range p.sessions {
		if isLost() {
			lostSessions++
		}
	}
	return p.slowest, lostSessions
}
