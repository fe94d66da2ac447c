package apiclient

import (
	"context"
	"encoding/json"
	"errors"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"kvd/internal/base/etcdversion"
)

// RaiseVersion raises a cluster version that kvd has held back to allow a rollback to etcd. A dry
// run only checks that this is possible.
func RaiseVersion(ctx context.Context, c *clientv3.Client, dryRun bool) (change etcdversion.Change, err error) {
	var reply wrapperspb.BytesValue
	err = c.ActiveConnection().Invoke(ctx, etcdversion.RaiseMethod, wrapperspb.Bool(dryRun), &reply, grpc.WaitForReady(true))
	switch status.Code(err) {
	case codes.OK:
		return change, json.Unmarshal(reply.Value, &change)
	case codes.Unimplemented:
		return change, errors.New("the server runs etcd, or kvd 1.8 or older, " +
			"and cannot raise the cluster version on request; replace it first")
	case codes.FailedPrecondition:
		return change, errors.New(status.Convert(err).Message())
	}
	return change, clientv3.ContextError(ctx, err)
}
