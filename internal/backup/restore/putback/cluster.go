package putback

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/dustin/go-humanize"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"kvd/internal/base/clock"
	"kvd/internal/client/browse"
	"kvd/internal/client/keys"
	"kvd/internal/transport/rpc"
)

const (
	// callTimeout limits each request.
	callTimeout = 15 * time.Second
	// While the cluster is unavailable or overloaded, a request is retried. retryFor is the total
	// time limit, and retryPause is the delay between attempts.
	retryFor, retryPause = 30 * time.Second, 250 * time.Millisecond
	// maxResponseBytes is the largest response accepted.
	maxResponseBytes = 64 << 20
)

// Cluster is a client of a running kvd or etcd cluster.
type Cluster struct {
	KV          pb.KVClient
	Leases      pb.LeaseClient
	Maintenance pb.MaintenanceClient
}

// NewCluster returns a Cluster that uses conn.
func NewCluster(conn grpc.ClientConnInterface) Cluster {
	return Cluster{pb.NewKVClient(conn), pb.NewLeaseClient(conn), pb.NewMaintenanceClient(conn)}
}

// Probe checks that the keys with a prefix can be read, and returns the response header, which
// identifies the cluster. It does not retry.
func (c Cluster) Probe(ctx context.Context, prefix string) (*pb.ResponseHeader, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	response, err := c.KV.Range(ctx, countRequest(prefix))
	return response.GetHeader(), rpctypes.Error(err)
}

// countRequest returns a request for the number of keys with a prefix.
func countRequest(prefix string) *pb.RangeRequest {
	key, end := browse.Prefix(prefix).Range()
	return &pb.RangeRequest{Key: key, RangeEnd: end, CountOnly: true}
}

// Reader returns a function that reads the cluster's keys with retries, until ctx is canceled.
func (c Cluster) Reader(ctx context.Context) keys.RangeFunc {
	return func(r *pb.RangeRequest) (*pb.RangeResponse, error) { return callWithRetry(ctx, c.KV.Range, r) }
}

// hasLease reports whether the lease of a key still exists.
func (c Cluster) hasLease(ctx context.Context, kv *mvccpb.KeyValue) (bool, error) {
	response, err := callWithRetry(ctx, c.Leases.LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: kv.GetLease()})
	if err != nil && !is(err, rpctypes.ErrLeaseNotFound) {
		return false, fmt.Errorf("look up lease %016x of %q: %w", kv.GetLease(), kv.GetKey(), rpctypes.Error(err))
	}
	return err == nil && response.GetTTL() >= 0, nil
}

// callWithRetry sends a request and retries transient failures. The request must be safe to repeat.
func callWithRetry[Request, Response any](
	ctx context.Context, method func(context.Context, Request, ...grpc.CallOption) (Response, error), r Request,
) (response Response, err error) {
	err = clock.Backoff{Delay: retryPause, Limit: retryFor}.Retry(ctx, func(time.Duration) (bool, error) {
		limited, cancel := context.WithTimeout(ctx, callTimeout)
		defer cancel()
		response, err = method(limited, r, grpc.MaxCallRecvMsgSize(maxResponseBytes))
		if err != nil && ctx.Err() != nil {
			return false, ctx.Err()
		}
		return isTransient(err), err
	})
	return response, err
}

// isTransient reports whether a retry may succeed after err.
func isTransient(err error) bool {
	code := status.Code(err)
	timedOut := code == codes.DeadlineExceeded || errors.Is(err, context.DeadlineExceeded)
	return timedOut || code == codes.Unavailable || is(err, rpctypes.ErrTooManyRequests)
}

// is reports whether err is the given etcd API error.
func is(err, known error) bool { return errors.Is(rpctypes.Error(err), known) }

// rowOverhead is the database space that a key needs besides its name and value, rounded up.
const rowOverhead = 80

// CheckQuota returns an error if the plan's writes would exceed the cluster's quota, because the
// cluster would then reject writes from all clients. It returns nil if the cluster does not report
// its quota.
func (p *Plan) CheckQuota(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	s, _ := p.cluster.Maintenance.Status(ctx, &pb.StatusRequest{}) // Some versions of etcd respond only to root.
	needed := p.Bytes + p.Bytes/8 + int64(p.Writes)*rowOverhead    // Pages are not filled completely.
	free := max(s.GetDbSizeQuota()-s.GetDbSizeInUse(), 0)
	if s.GetDbSizeQuota() <= 0 || needed <= free {
		return nil
	}
	return fmt.Errorf("the keys need about %s, but only %s of the quota of %s is free, "+
		"and a full database stops all writers; nothing has been changed. "+
		"Deleted and overwritten keys take space until the history is compacted: "+
		"run \"kvctl compaction --physical %d\" and try again; if that frees too little, raise quota-backend-bytes",
		humanize.Bytes(uint64(needed)), humanize.Bytes(uint64(free)), humanize.Bytes(uint64(s.GetDbSizeQuota())),
		s.GetHeader().GetRevision())
}

// ErrNamespace means that the endpoint shows keys under different names than the cluster stores, as
// a proxy with a namespace does.
var ErrNamespace = errors.New("the endpoint does not show the keys under the names that they have in the backup, " +
	"as with a proxy that has a namespace")

// CheckNames returns ErrNamespace if the keys would be written under other names than those in the
// source. The source must be a state of the same cluster, at the given revision.
//
// A kvd proxy reports its namespace. To detect other proxies, CheckNames compares the endpoint's
// key count at that revision with the source's. This works only if the cluster still has the
// revision.
func (c Cluster) CheckNames(ctx context.Context, source Source, revision int64, prefix string) error {
	r := countRequest(prefix)
	r.Revision = revision
	then, err := source.Range(r)
	if err != nil {
		return err
	}
	now, err := callWithRetry(metadata.AppendToOutgoingContext(ctx, rpc.RejectNamespaceKey, "true"), c.KV.Range, r)
	switch {
	case is(err, rpctypes.ErrCompacted), is(err, rpctypes.ErrFutureRev):
		return nil
	case status.Code(err) == codes.FailedPrecondition, err == nil && now.GetCount() != then.GetCount():
		return ErrNamespace
	}
	return rpctypes.Error(err)
}
