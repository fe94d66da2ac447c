// Package keys implements the tools' work with many keys: scans, history, export, import,
// comparison, editing and statistics. All of it rests on [Pages] to read keys, [Pairs] to compare
// them and [Batcher] to write them, and so does "kvd restore --into".
//
// The package uses only etcd's API, so it works with etcd 3.4 and later and through proxies. Its
// memory use does not grow with the number of keys, only with the number of leases. The exceptions
// are a dry run, which holds the names of the keys, and flat JSON and .env files.
//
// docs/reference/export-format.md specifies the export format.
package keys

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/api/apierror"
	"kvd/internal/base/clock"
	"kvd/internal/client/browse"
)

// A request that fails for a transient reason is repeated after a delay, which doubles from
// firstRetryDelay until it reaches maxRetryDelay. The delays add up to about 25 seconds.
const firstRetryDelay, maxRetryDelay = 50 * time.Millisecond, 15 * time.Second

// maxTimeouts is how many times a request is retried after a timeout if there are several
// endpoints. The client uses the endpoints round-robin, and keeps using a frozen member until the
// keepalive pings to that member fail, so a retry may reach a healthy one.
const maxTimeouts = 4

// Cluster is the keyspace of a cluster. It implements browse.Source.
type Cluster struct {
	Client  *clientv3.Client
	Timeout time.Duration // for each request
	// Progress, if set, receives the number of keys that a step has finished and its total, which
	// is 0 if it is unknown. Calls are never concurrent.
	Progress func(step string, done, total int64)
}

func (c Cluster) report(step string, done, total int64) {
	if c.Progress != nil {
		c.Progress(step, done, total)
	}
}

// call sends a request that is safe to repeat, and repeats it after transient failures. Canceling
// ctx stops the retries. It also cancels the attempt in flight, unless the request function
// detaches from the context that it is given.
func call[R any](ctx context.Context, c Cluster, request func(context.Context) (R, error)) (response R, err error) {
	timeouts := 0
	err = clock.Backoff{Delay: firstRetryDelay, MaxDelay: maxRetryDelay}.Retry(ctx, func(delay time.Duration) (bool, error) {
		for ; ; timeouts++ {
			limited, cancel := context.WithTimeout(ctx, c.Timeout)
			response, err = request(limited)
			cancel()
			timedOut := errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil
			if !timedOut || timeouts == maxTimeouts || len(c.Client.Endpoints()) <= 1 {
				return isTransient(err) && delay < maxRetryDelay, err
			}
		}
	})
	return response, err
}

func isTransient(err error) bool {
	if known, ok := errors.AsType[rpctypes.EtcdError](err); ok {
		return known.Code() == codes.Unavailable || errors.Is(err, rpctypes.ErrTooManyRequests)
	}
	overloaded := err != nil && strings.HasSuffix(err.Error(), rpctypes.ErrTooManyRequests.Error())
	isCorrupt := errors.Is(err, apierror.ErrCorruptMember) // The client has tried all endpoints.
	unavailable := status.Code(err) == codes.Unavailable && !isCorrupt
	return overloaded || unavailable || apierror.IsRateLimit(err)
}

// IsTooLarge reports whether a request or its response exceeds a size limit of the server or of gRPC.
func IsTooLarge(err error) bool {
	return errors.Is(err, rpctypes.ErrRequestTooLarge) ||
		status.Code(err) == codes.ResourceExhausted && strings.Contains(err.Error(), "larger than max")
}

// needsFewerKeys reports whether a request for several keys might succeed with fewer.
func needsFewerKeys(err error) bool {
	return IsTooLarge(err) || errors.Is(err, rpctypes.ErrTooManyOps) || status.Code(err) == codes.ResourceExhausted
}

// Grants implements browse.Source. The API does not tell a client its own name, so the grants of a
// user who did not log in with a password are unknown. Grants then returns the whole prefix, and
// the server rejects a scan that the user's roles do not cover. For a user with a password, Grants
// first asks the server whether the whole prefix is readable, and reads the user's roles only if it
// is not. The order matters behind a proxy with a namespace, where the key ranges in the roles do
// not match the keys that the client sees.
func (c Cluster) Grants(ctx context.Context, prefix string) ([]browse.Interval, error) {
	everything := []browse.Interval{browse.Prefix(prefix)}
	if c.Client.Username == "" {
		return everything, nil
	}
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	// Test the permission without reading any keys: the Else branch never runs, but the server still
	// checks access to it.
	_, err := c.Client.Txn(ctx).Else(clientv3.OpGet(prefix, clientv3.WithPrefix())).Commit()
	if !errors.Is(err, rpctypes.ErrPermissionDenied) {
		return everything, err
	}
	user, err := c.Client.UserGet(ctx, c.Client.Username)
	if err != nil {
		return nil, err
	}
	var grants []browse.Interval
	for _, name := range user.Roles {
		role, err := c.Client.RoleGet(ctx, name)
		if err != nil {
			return nil, err
		}
		for _, p := range role.Perm {
			if p.PermType != authpb.Permission_WRITE {
				grants = append(grants, browse.IntervalOf(p.Key, p.RangeEnd))
			}
		}
	}
	slices.SortFunc(grants, func(a, b browse.Interval) int { return strings.Compare(a.From, b.From) })
	return grants, nil
}

// TimeToLive implements browse.Source.
func (c Cluster) TimeToLive(ctx context.Context, lease int64) (int64, error) {
	response, err := call(ctx, c, func(ctx context.Context) (*clientv3.LeaseTimeToLiveResponse, error) {
		return c.Client.TimeToLive(ctx, clientv3.LeaseID(lease))
	})
	if err != nil {
		return 0, err
	}
	return response.TTL, nil
}

func (c Cluster) get(ctx context.Context, key string, options ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	return call(ctx, c, func(ctx context.Context) (*clientv3.GetResponse, error) { return c.Client.Get(ctx, key, options...) })
}
