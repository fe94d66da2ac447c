package putback

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/base/clock"
	"kvd/internal/client/browse"
	"kvd/internal/client/keys"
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
