package apiclient

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
)

// silentLease has a renewal stream at a silent member. Single renewals reach one of three members in turn.
type silentLease struct {
	clientv3.Lease
	silent  int64 // how many of the members do not respond
	err     error // the others' response
	singles atomic.Int64
}

func (*silentLease) KeepAlive(context.Context, clientv3.LeaseID) (<-chan *clientv3.LeaseKeepAliveResponse, error) {
	return make(chan *clientv3.LeaseKeepAliveResponse), nil
}

func (l *silentLease) KeepAliveOnce(ctx context.Context, _ clientv3.LeaseID) (*clientv3.LeaseKeepAliveResponse, error) {
	if (l.singles.Add(1)-1)%3 < l.silent {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return &clientv3.LeaseKeepAliveResponse{}, l.err
}

func TestAHedgedLeaseEndsOnlyIfNoMemberRenewsIt(t *testing.T) {
	const ttl, limit = 10 * time.Second, time.Hour
	for lease, want := range map[*silentLease]time.Duration{
		{silent: 1}:                      limit,
		{silent: 3}:                      ttl,
		{err: rpctypes.ErrLeaseNotFound}: 6 * time.Second,
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), limit)
			defer cancel()
			began := time.Now()
			<-testkit.Value(HedgedLease{lease, ttl}.KeepAlive(ctx, 1))(t)
			if got := time.Since(began); got != want {
				t.Errorf("%d silent members, and the response %v: the lease ended after %s, want %s", lease.silent, lease.err, got, want)
			}
		})
	}
}
