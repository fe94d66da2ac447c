package api

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"kvd/internal/api/admission"
	"kvd/internal/transport/rpc"
)

// errLoginBusy replaces errTooMany for a login. etcd's client logs in whenever it reopens a watch
// stream, and errTooMany would end the stream's watchers. The text must differ too, because the
// client derives the code from a text that it knows.
var errLoginBusy = status.Error(codes.Unavailable, "etcdserver: too many requests to accept a login; max-inflight-requests is reached")

// awaitSlot acquires an in-flight slot. It waits for at most the request timeout.
func (m *method) awaitSlot(ctx context.Context, p admission.Priority, a *account) error {
	err := m.dispatcher.inflight.Acquire(ctx, p, &a.Account, admission.WaitDeadline(ctx, m.dispatcher.o.RequestTimeout), clientOf)
	if !errors.Is(err, admission.ErrTooManyRequests) {
		return err
	}
	m.dispatcher.metrics.rejected[p].Inc()
	if m.name == rpc.Authenticate {
		return errLoginBusy
	}
	// The numbers go into a status detail, because etcd's client recognizes the error by its exact
	// text.
	detail := fmt.Sprintf("%d requests are running; max-inflight-requests (%d) admits requests of this priority only up to %d",
		m.dispatcher.inflight.Total(), m.dispatcher.o.MaxInflight, m.dispatcher.inflight.Limit(p))
	detailed, detailErr := status.Convert(errTooMany).WithDetails(wrapperspb.String(detail))
	if detailErr != nil {
		return errTooMany
	}
	return detailed.Err()
}

// acquireSlot tries to acquire an in-flight slot without waiting; finish releases it. RPCs that
// wait for other clients need no slot, because they consume no resources while they wait.
func (call *unaryCall) acquireSlot() bool {
	m := call.method
	if m.rule.flags&mayBlock != 0 {
		return true
	}
	call.priority = m.priorityOf(call.request)
	call.holdsSlot = m.dispatcher.inflight.TryAcquire(call.priority, &call.account.Account)
	return call.holdsSlot
}

// serveAfterWait waits for a slot after acquireSlot has failed, and then serves the call.
func (call *unaryCall) serveAfterWait(ctx context.Context, serve func(context.Context) (any, error)) (any, error) {
	return call.later(ctx, func(ctx context.Context) (any, error) {
		if err := call.method.awaitSlot(ctx, call.priority, call.account); err != nil {
			return nil, toStatus(err)
		}
		call.holdsSlot = true
		reply, err := serve(ctx)
		return reply, toStatus(err)
	})
}

func (call *unaryCall) releaseSlot() {
	if call.holdsSlot {
		call.method.dispatcher.inflight.Release(call.priority, &call.account.Account)
		call.holdsSlot = false
	}
}

// bigRange is the number of keys above which a range request counts as expensive.
const bigRange = 1000

// priorityOf returns the priority of a request. This is the priority of its method, except that a
// range request that may return many keys has low priority.
func (m *method) priorityOf(request any) admission.Priority {
	r, ok := request.(*pb.RangeRequest)
	returnsRange := ok && len(r.RangeEnd) > 0 && !r.CountOnly
	if returnsRange && (r.Limit <= 0 || r.Limit > bigRange) {
		return admission.PriorityLow
	}
	return m.info.Priority
}

// clientOf returns the key under which a request waits in a fair queue: the user name or, for an
// anonymous caller, the connection's address.
func clientOf(ctx context.Context) string {
	if who := callerOf(ctx); who.known {
		return "user " + who.name
	}
	return rpc.PeerOf(ctx).Address()
}
