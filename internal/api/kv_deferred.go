package api

import (
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/replica"
	"kvd/internal/state"
)

// deferredRange is a linearizable single-key Range request that waits for its read barrier without
// occupying a goroutine.
type deferredRange struct {
	*unaryCall
	kv      *kv
	request *pb.RangeRequest
}

// deferRange starts the read barrier. The goroutine that completes the barrier reads the key and
// responds.
func (k *kv) deferRange(call *unaryCall, r *pb.RangeRequest) (any, error) {
	d := &deferredRange{unaryCall: call, kv: k, request: r}
	call.mayDefer = false
	call.read = &replica.Read{}
	if err := k.member.StartBarrier(call.read, d); err != nil {
		k.metrics.rangeRequests.observe(time.Since(call.began), err)
		return nil, err
	}
	return deferred, nil
}

// Answer implements replica.Proposer.
func (d *deferredRange) Answer(_ any, err error) {
	call, k := d.unaryCall, d.kv
	call.barrierWait = time.Since(call.began)
	if err != nil {
		k.metrics.rangeRequests.observe(call.barrierWait, err)
		call.respond(nil, toStatus(err))
		return
	}
	v, page, err := k.readRange(d.request, callerMay(call, &state.Request{Range: d.request}), nil)
	call.took = time.Since(call.began)
	k.metrics.ranges.observe(call.took-call.barrierWait, err)
	k.metrics.rangeRequests.observe(call.took, err)
	if err != nil {
		call.respond(nil, toStatus(err))
		return
	}
	call.respond(call.encode(page, k.header(v)), nil)
}
