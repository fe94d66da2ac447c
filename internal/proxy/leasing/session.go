package leasing

import (
	"cmp"
	"context"
	"errors"
	"io"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/base/clock"
	"kvd/internal/transport/rpc"
)

const (
	sessionTTL  = 20 * time.Second
	callTimeout = 5 * time.Second // timeout of the session's requests
	// A session is considered valid for TTL/validDivisor after a successful renewal was sent. The
	// rest of the TTL is a safety margin, in case the response came from a leader that did not know
	// yet that it had been replaced. A TTL is at least one and a half election timeouts.
	validDivisor = 3
	renewDivisor = 10 // the lease is renewed every TTL/renewDivisor
	sessionRetry = time.Second
)

// Run maintains a session until ctx is done, and then releases all keys.
func (l *Leasing) Run(ctx context.Context) {
	var work sync.WaitGroup
	defer work.Wait()
	work.Go(func() { l.watch(ctx) })
	work.Go(func() { l.deleteReleased(ctx) })
	logged := "" // the last logged error, to suppress repeats
	for ctx.Err() == nil {
		err := l.session(ctx)
		if ctx.Err() == nil && err.Error() != logged {
			logged = err.Error()
			l.o.Log.Warn("the leasing session failed; retrying", "prefix", l.o.Prefix, "error", err)
		}
		_ = clock.Sleep(ctx, sessionRetry)
	}
}

// restartSession ends the current session. Run then starts a new one.
func (l *Leasing) restartSession() {
	l.keys.endSession()
	select {
	case l.lost <- struct{}{}:
	default:
	}
}

var (
	errSessionExpired = errors.New("the session's lease has expired")
	errRestart        = errors.New("the session was restarted because changes to ownership keys were missed")
)

// session grants one lease and keeps it alive. All ownership keys of the session are deleted with
// that lease.
func (l *Leasing) session(ctx context.Context) error {
	if err := l.checkReadable(ctx); err != nil {
		return err
	}
	select {
	case <-l.lost: // discard a signal meant for the previous session
	default:
	}
	leases := pb.NewLeaseClient(l.o.Members.Direct())
	limited, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	sent := time.Now()
	lease, err := leases.LeaseGrant(limited, &pb.LeaseGrantRequest{
		TTL: int64(cmp.Or(l.o.TTL, sessionTTL) / time.Second),
	})
	if err != nil {
		return err
	}
	defer func() {
		l.keys.endSession()
		limited, cancel := context.WithTimeout(context.WithoutCancel(ctx), callTimeout)
		defer cancel()
		if _, err := leases.LeaseRevoke(limited, &pb.LeaseRevokeRequest{ID: lease.ID}); err != nil {
			l.o.Log.Debug("failed to revoke the lease of the leasing session; leaving it to expire", "error", err)
		}
	}()
	ttl := time.Duration(lease.TTL) * time.Second // the member may have raised the TTL
	l.keys.startSession(lease.ID, leaseValidity{sent, ttl / validDivisor})
	l.o.Log.Info("started a leasing session", "prefix", l.o.Prefix, "lease-ttl", ttl)
	renew := time.NewTicker(ttl / renewDivisor)
	defer renew.Stop()
	for {
		select {
		case <-renew.C:
		case <-l.lost:
			return errRestart
		case <-ctx.Done():
			return ctx.Err()
		}
		now := time.Now()
		switch err := Renew(ctx, leases, lease.ID, ttl/renewDivisor); {
		case err == nil:
			sent = now
			l.keys.renewSession(lease.ID, leaseValidity{sent, ttl / validDivisor})
		case errors.Is(err, ErrExpired), elapsed(sent, time.Now()) > ttl:
			return errSessionExpired
		}
		if err := l.checkReadable(ctx); err != nil {
			return err
		}
		l.o.Metrics.update(l.keys)
	}
}

// ErrExpired means that a lease has expired and cannot be renewed.
var ErrExpired = errors.New("the lease has expired")

// Renew renews a lease once.
func Renew(ctx context.Context, leases pb.LeaseClient, id int64, limit time.Duration) error {
	limited, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	s, err := leases.LeaseKeepAlive(limited)
	if err != nil {
		return err
	}
	// after io.EOF, Recv returns the actual error
	if err := s.Send(&pb.LeaseKeepAliveRequest{ID: id}); err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	resp, err := s.Recv()
	if err == nil && resp.TTL <= 0 {
		err = ErrExpired
	}
	return err
}

// checkReadable returns an error if a member does not allow anonymous callers to read all keys. It
// requests a future revision, which makes the check cheap.
func (l *Leasing) checkReadable(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout/2)
	defer cancel()
	r := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Limit: 1, KeysOnly: true, Revision: 1 << 62}
	err := l.o.Members.Invoke(ctx, rpc.Range, r, &pb.RangeResponse{})
	switch status.Code(err) {
	case codes.PermissionDenied, codes.Unauthenticated, codes.InvalidArgument:
		return err
	}
	return nil
}

// leaseValidity is the period during which a session is considered valid. It starts when the last
// successful renewal was sent.
type leaseValidity struct {
	sent     time.Time
	duration time.Duration
}

func (v leaseValidity) holds(now time.Time) bool { return elapsed(v.sent, now) < v.duration }

// elapsed returns the larger of the monotonic and the wall-clock difference, because the monotonic
// clock stops while the machine is suspended.
func elapsed(from, now time.Time) time.Duration {
	return max(now.Sub(from), now.Round(0).Sub(from.Round(0)))
}
