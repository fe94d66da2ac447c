package apiclient

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/base/clock"
)

// RenewalError means that a request to renew a lease failed, so the state of the lease is unknown.
type RenewalError struct {
	ID  clientv3.LeaseID
	Err error
}

// Error implements error.
func (e *RenewalError) Error() string {
	return fmt.Sprintf("failed to renew lease %016x, which may still be active: %v", e.ID, e.Err)
}

// Unwrap returns the error of the request.
func (e *RenewalError) Unwrap() error { return e.Err }

// KeepAlive renews a lease and yields each renewal. The sequence ends after an error, or when the
// cluster reports that the lease no longer exists. If the caller stops earlier, the renewals continue
// until c is closed.
//
// The client library closes its channel both for a lost lease and after a timeout, so KeepAlive sends
// a single renewal, limited by timeout, to distinguish the two.
func KeepAlive(c *clientv3.Client, id clientv3.LeaseID, timeout time.Duration) iter.Seq2[*clientv3.LeaseKeepAliveResponse, error] {
	return func(yield func(*clientv3.LeaseKeepAliveResponse, error) bool) {
		for {
			ctx, cancel := context.WithTimeout(context.Background(), timeout)
			_, err := c.KeepAliveOnce(ctx, id)
			for errors.Is(err, io.EOF) && ctx.Err() == nil { // the stream closed before the request was sent
				_, err = c.KeepAliveOnce(ctx, id)
			}
			cancel()
			if errors.Is(err, rpctypes.ErrLeaseNotFound) {
				return
			}
			if err != nil {
				yield(nil, &RenewalError{id, err})
				return
			}
			renewals, err := c.KeepAlive(context.Background(), id)
			if err != nil {
				yield(nil, err)
				return
			}
			for resp := range renewals {
				if !yield(resp, nil) {
					return
				}
			}
		}
	}
}

// AwaitDeletion waits until a key that existed at the given revision has been deleted, and reports
// whether it was. It returns false only if ctx is done first.
func AwaitDeletion(ctx context.Context, c *clientv3.Client, key string, revision int64) bool {
	for {
		for resp := range c.Watch(ctx, key, clientv3.WithRev(revision+1), clientv3.WithFilterPut()) {
			if len(resp.Events) > 0 {
				return true
			}
		}
		// The watch was canceled, for example by a compaction. That says nothing about the key.
		if clock.Sleep(ctx, time.Second) != nil {
			return false
		}
		resp, err := c.Get(ctx, key)
		if err != nil {
			continue
		}
		if len(resp.Kvs) == 0 {
			return true
		}
		revision = resp.Header.GetRevision()
	}
}
