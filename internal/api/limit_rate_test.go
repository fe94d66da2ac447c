package api

import (
	"context"
	"fmt"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/api/usage"
	"kvd/internal/testkit"
)

// putMany puts n keys in one transaction.
func (u *withUsers) putMany(n int) {
	txn := &pb.TxnRequest{}
	for i := range n {
		txn.Success = append(txn.Success, putOp(fmt.Sprint("a", i), nil, 0))
	}
	testkit.Value(pb.NewKVClient(u.conn).Txn(u.ann, txn))(u.t)
}

func TestRateLimitThrottlesAWriter(t *testing.T) {
	u := serveUsers(t, Options{})
	u.limit("r", usage.Writes, 100, "")
	began := time.Now()
	u.putMany(128)
	testkit.Value(pb.NewLeaseClient(u.conn).LeaseGrant(u.ann, &pb.LeaseGrantRequest{TTL: 60}))(t)
	for range 21 {
		testkit.Must(t, u.put(u.ann, "a", 1))
	}
	if took := time.Since(began); took < time.Second/2 {
		t.Errorf("150 writes took %v", took)
	}
}

func TestAWriteIsRejectedIfItsDeadlineIsTooCloseToWait(t *testing.T) {
	u := serveUsers(t, Options{})
	u.limit("r", usage.Writes, 1, "")
	u.putMany(5)
	ctx, cancel := context.WithTimeout(u.ann, 4*time.Second)
	defer cancel()
	wantLimit(t, u.put(ctx, "a", 1), `writes-per-second=1 of role "r"`)
}

func TestThrottledWriteDoesNotDelayOtherCallers(t *testing.T) {
	u := serveUsers(t, Options{})
	u.limit("r", usage.Writes, 1, "")
	u.putMany(4)
	testkit.Must(t, u.put(u.root, "b", 1)) // With several writers, large writes are queued.
	limiter := &u.member.server.accounts.ofUser("ann").writes
	now := time.Now()
	backlog := func() time.Duration {
		wait, _ := limiter.Reserve(0, time.Second, time.Hour, now) // takes no token
		return wait
	}
	before := backlog()
	ctx, cancel := context.WithCancel(u.ann)
	defer cancel()
	ended := make(chan error, 2)
	go func() { ended <- u.put(ctx, "a-large", 2*bigWriteBytes) }()
	go func() {
		_, err := pb.NewLeaseClient(u.conn).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 60})
		ended <- err
	}()
	testkit.Eventually(t, "two writes that wait", func() bool { return backlog()-before == 2*time.Second })
	testkit.Must(t, u.put(u.root, "b", 2*bigWriteBytes))
	if len(ended) > 0 {
		t.Errorf("a write has ended first: %v", <-ended)
	}
	cancel()
	testkit.Eventually(t, "the refund", func() bool { return backlog() == before })
}
