package apiclient

import (
	"context"
	"encoding/json"
	"errors"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"kvd/internal/base/clock"
	"kvd/internal/limit/usage"
)

// ErrNoUsage means that the server does not implement the usage request.
var ErrNoUsage = errors.New("the server runs etcd, and does not track usage by caller")

// FetchUsage returns a member's report of resource usage by caller.
func FetchUsage(ctx context.Context, c *clientv3.Client) (report usage.Report, err error) {
	var reply wrapperspb.BytesValue
	err = c.ActiveConnection().Invoke(ctx, usage.Method, &emptypb.Empty{}, &reply)
	switch {
	case status.Code(err) == codes.Unimplemented:
		return report, ErrNoUsage
	case err != nil:
		return report, rpctypes.Error(err)
	}
	return report, json.Unmarshal(reply.Value, &report)
}

// SampleUsage returns the usage at a member over the given duration. Canceling ctx shortens the
// sample. If duration is 0, SampleUsage returns the usage since the member started. timeout applies
// to each request.
func SampleUsage(ctx context.Context, c *clientv3.Client, duration, timeout time.Duration) (*usage.Report, error) {
	fetch := func() (usage.Report, error) {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		defer cancel()
		return FetchUsage(ctx, c)
	}
	first, err := fetch()
	if err != nil {
		return nil, err
	}
	if duration <= 0 {
		return &first, nil
	}
	_ = clock.Sleep(ctx, duration)
	second, err := fetch()
	if err != nil {
		return nil, err
	}
	if second.Member != first.Member {
		return nil, errors.New("the endpoint forwards requests to several members; specify the members' own endpoints")
	}
	return new(second.Since(first)), nil
}
