package proxy

import (
	"context"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/wire"
	"kvd/internal/transport/rpc"
)

// errOlder uses the same text as etcd's client library.
var errOlder = status.Error(codes.Unavailable,
	"etcdclient: no cluster members have a revision higher than the previously received revision")

// ordering makes reads monotonic. It records the highest revision of any response, and rejects a
// read response with a lower one, such as from a lagging member. To keep the guarantee across a
// restart of the proxy, it fetches the cluster's revision before the first read.
type ordering struct {
	on     bool
	newest atomic.Int64 // 0 until the first revision is known
}

// reads reports whether ordering is enabled and the call is read-only, so that its response must be
// checked.
func (o *ordering) reads(method string, request *frame) bool {
	return o.on && (method == rpc.Range || method == rpc.Txn && !mayWrite(method, request))
}

// linearize makes a serializable RangeStream request linearizable. The usual check for a stale
// response does not work for a stream, because the revision arrives at the end, when it is too late
// to retry on another member.
func (o *ordering) linearize(method string, request *frame) error {
	var r pb.RangeRequest
	if !o.on || method != rpc.RangeStream || proto.Unmarshal(request.Data.Materialize(), &r) != nil || !r.Serializable {
		return nil
	}
	r.Serializable = false
	return request.replace(&r)
}

// begin fetches the cluster's revision, unless a revision is already known.
func (o *ordering) begin(ctx context.Context, members direct) error {
	if o.newest.Load() > 0 {
		return nil
	}
	revision, err := members.revision(ctx, false)
	o.observe(revision) // 0 if this caller lacks read permission; the next caller tries again
	return err
}

// observe records a revision.
func (o *ordering) observe(revision int64) {
	for {
		newest := o.newest.Load()
		if revision <= newest || o.newest.CompareAndSwap(newest, revision) {
			return
		}
	}
}

// older reports whether the response to a read has a lower revision than a response that was
// returned before the read started. Responses to concurrent calls do not count. If the response is
// not older, its revision is recorded.
func (o *ordering) older(c *call, resp *frame) bool {
	if !o.on {
		return false
	}
	switch c.name {
	case rpc.Range, rpc.Put, rpc.DeleteRange, rpc.Txn:
	default:
		return false
	}
	revision := responseRevision(resp.Data.Materialize())
	if c.reads && revision < c.newest {
		return true
	}
	o.observe(revision)
	return false
}

// responseRevision returns the revision in the header of an encoded response, or 0 if there is
// none.
func responseRevision(resp []byte) (revision int64) {
	return int64(wire.Find(wire.Find(resp, responseHeader).Bytes, headerRevision).Uint)
}
