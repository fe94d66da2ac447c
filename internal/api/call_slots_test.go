package api

import (
	"context"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/api/admission"
	"kvd/internal/testkit"
)

func TestAPutIsServedWhenASlotBecomesFree(t *testing.T) {
	conn, a := serving(t, newFakeMember(t), Options{MaxInflight: 1, RequestTimeout: time.Minute})
	g, other := a.dispatcher.inflight, &admission.Account{}
	g.TryAcquire(admission.PriorityNormal, other)
	putWithin := func(timeout time.Duration) error {
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		defer cancel()
		_, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte("k")})
		return err
	}
	result := make(chan error, 1)
	go func() { result <- putWithin(time.Minute) }()
	testkit.Eventually(t, "the put waits", func() bool { return g.Waiting(admission.PriorityNormal) == 1 })
	g.Release(admission.PriorityNormal, other)
	testkit.Must(t, <-result)
}
