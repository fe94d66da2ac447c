package api

import (
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/replica"
	"kvd/internal/state"
)

// deferredRange is a linearizable Range of one key that waits for its barrier without a goroutine.
type deferredRange struct {
	*trace
	kv      *kv
	request *pb.RangeRequest
}

// deferRange begins the barrier. The goroutine that answers it reads the key.
func (k *kv) deferRange(t *trace, r *pb.RangeRequest) (any, error) {
	d := &deferredRange{trace: t, kv: k, request: r}
	t.mayDefer, t.read = false, &replica.Read{}
	if err := k.member.StartBarrier(t.read, d); err != nil {
		k.metrics.rangeRequests.observe(time.Since(t.began), err)
		return nil, err
	}
	return deferred, nil
}

// Answer implements replica.Proposer.
func (d *deferredRange) Answer(_ any, err error) {
	t, k := d.trace, d.kv
	t.barrier = time.Since(t.began)
	if err != nil {
		k.metrics.rangeRequests.observe(t.barrier, err)
		t.respond(nil, toStatus(err))
		return
	}
	v, page, err := k.readRange(d.request, callerMay(t, &state.Request{Range: d.request}), nil)
	t.took = time.Since(t.began)
	k.metrics.ranges.observe(t.took-t.barrier, err)
	k.metrics.rangeRequests.observe(t.took, err)
	if err != nil {
		t.respond(nil, toStatus(err))
		return
	}
	t.respond(t.encode(page, k.header(v)), nil)
}
