package apiclient

import (
	"context"
	"errors"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// HedgedLease keeps a lease alive although a member has fallen silent. The client's renewal stream stays at such a member
// until the connection times out, which can take the whole TTL. While the stream is late, HedgedLease therefore also sends
// single renewals, which the client spreads over all members. It does not always use those, because each one logs in again.
type HedgedLease struct {
	clientv3.Lease
	TTL time.Duration // of the lease that is kept alive
}

// KeepAlive implements clientv3.Lease. The channel delivers no responses. It is closed once ctx is canceled, the lease is
// gone, or no renewal has succeeded for a TTL.
func (l HedgedLease) KeepAlive(ctx context.Context, id clientv3.LeaseID) (<-chan *clientv3.LeaseKeepAliveResponse, error) {
	ended := make(chan *clientv3.LeaseKeepAliveResponse)
	go func() {
		defer close(ended)
		l.renew(ctx, id)
	}()
	return ended, nil
}

func (l HedgedLease) renew(ctx context.Context, id clientv3.LeaseID) {
	var singles sync.WaitGroup
	defer singles.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	confirmed := make(chan time.Time) // when a successful single renewal was sent
	renewOnce := func() {
		sent := time.Now()
		switch _, err := l.KeepAliveOnce(ctx, id); {
		case errors.Is(err, rpctypes.ErrLeaseNotFound):
			cancel()
		case err == nil:
			select {
			case confirmed <- sent:
			case <-ctx.Done():
			}
		}
	}
	stream, _ := l.Lease.KeepAlive(ctx, id) // Without a stream, single renewals take over.
	tick := time.NewTicker(l.TTL / 10)
	defer tick.Stop()
	for renewed := time.Now(); time.Since(renewed) < l.TTL && ctx.Err() == nil; {
		select {
		case <-ctx.Done():
		case _, isOpen := <-stream:
			if isOpen {
				renewed = time.Now()
			} else {
				stream = nil
			}
		case sent := <-confirmed:
			if sent.After(renewed) {
				renewed = sent
			}
			if stream == nil {
				stream, _ = l.Lease.KeepAlive(ctx, id)
			}
		case <-tick.C:
			if stream == nil || time.Since(renewed) > l.TTL/2 {
				// With two members, a lone renewal and its login would always reach the same ones.
				singles.Go(renewOnce)
				singles.Go(renewOnce)
			}
		}
	}
}
