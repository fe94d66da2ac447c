package api

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/base/clock"
	"kvd/internal/limit/admission"
	"kvd/internal/replica"
	"kvd/internal/replica/peer"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
)

// Peers sends requests to other members. All methods must be safe for concurrent use. A method that
// takes a member's URLs tries each URL at most once, and returns the errors of package peer's
// client.
type Peers interface {
	// ActiveSince returns the time since which a member has been continuously connected, or the
	// zero time if it is disconnected.
	ActiveSince(id member.ID) time.Time
	// HasRemoved reports whether a member has applied the removal of id.
	HasRemoved(ctx context.Context, urls []string, id member.ID) (bool, error)
	// Report queries the member at a URL about itself and its cluster.
	Report(ctx context.Context, url string) (member.Report, error)
	// Promote promotes a learner to a voter and returns the resulting members.
	Promote(ctx context.Context, urls []string, id member.ID, token string) ([]member.Member, error)
	Renew(ctx context.Context, urls []string, id lease.ID) (ttl int64, err error)
	// ObserveLease asks a member whether it has a lease.
	ObserveLease(ctx context.Context, at member.Member, id lease.ID) (lease.Observation, error)
	TimeToLive(ctx context.Context, urls []string, id lease.ID, keys bool) (*pb.LeaseTimeToLiveResponse, error)
}

// noPeers implements Peers for a single-member cluster.
type noPeers struct{}

func (noPeers) ActiveSince(member.ID) time.Time { return time.Time{} }

func (noPeers) HasRemoved(context.Context, []string, member.ID) (bool, error) { return true, nil }

func (noPeers) Report(context.Context, string) (member.Report, error) {
	return member.Report{}, member.ErrNotFound
}

func (noPeers) Promote(context.Context, []string, member.ID, string) ([]member.Member, error) {
	return nil, replica.ErrNotLeader
}

func (noPeers) Renew(context.Context, []string, lease.ID) (int64, error) {
	return 0, replica.ErrNotLeader
}

func (noPeers) ObserveLease(context.Context, member.Member, lease.ID) (lease.Observation, error) {
	return lease.Observation{}, nil
}

func (noPeers) TimeToLive(context.Context, []string, lease.ID, bool) (*pb.LeaseTimeToLiveResponse, error) {
	return nil, replica.ErrNotLeader
}

// leaderMember returns the leader, if it is known and is either this member or has a peer URL.
func (c *core) leaderMember() (member.Member, bool) {
	m, ok := c.member.View().Members.Member(member.ID(c.member.Status().Leader))
	return m, ok && (m.ID == c.memberID || len(m.PeerURLs) > 0)
}

// forwardPause is the pause between attempts to reach the leader.
const forwardPause = 50 * time.Millisecond

// atLeader runs an operation on the leader. It calls local() if this member is the leader, and
// remote() otherwise. If there is no leader or an attempt fails, it retries until the request
// timeout. The errors passed as the last arguments are returned without a retry.
func atLeader[T any](ctx context.Context, c *core,
	local func(context.Context) (T, error), remote func(ctx context.Context, urls []string) (T, error), final ...error,
) (result T, err error) {
	defer admission.BeginWait(ctx).End()
	bounded, cancel := context.WithTimeout(ctx, c.o.RequestTimeout)
	defer cancel()
	var known bool
	expired := clock.Backoff{Delay: forwardPause}.Retry(bounded, func(time.Duration) (bool, error) {
		var leader member.Member
		leader, known = c.leaderMember()
		switch {
		case !known:
			return true, nil
		case leader.ID == c.memberID:
			result, err = local(ctx)
			return errors.Is(err, replica.ErrNotLeader), nil
		}
		attempt, stop := c.whileLeader(bounded, leader.ID)
		defer stop()
		result, err = remote(attempt, leader.PeerURLs)
		isFinal := slices.ContainsFunc(final, func(kind error) bool { return errors.Is(err, kind) })
		return err != nil && !isFinal, nil
	})
	if expired != nil {
		var none T
		return none, timeoutError(ctx, known)
	}
	return result, err
}

// whileLeader returns a context that is canceled when a member other than id becomes the leader.
// Without it, an unreachable former leader would use up the whole timeout of a forwarded request,
// which is longer than the TTL of many leases. The caller must call stop.
func (c *core) whileLeader(ctx context.Context, id member.ID) (_ context.Context, stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	done := make(chan struct{})
	watch := time.AfterFunc(forwardPause, func() { // Most requests finish before this timer fires.
		defer close(done)
		for {
			if leader := member.ID(c.member.Status().Leader); leader != 0 && leader != id {
				cancel()
			}
			if clock.Sleep(ctx, forwardPause) != nil {
				return
			}
		}
	})
	return ctx, func() {
		cancel()
		if !watch.Stop() {
			<-done
		}
	}
}

// timeoutError returns the error for a request to which no leader responded in time.
func timeoutError(ctx context.Context, known bool) error {
	switch {
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case !known:
		return errNoLeader
	default:
		return replica.ErrTimeout
	}
}

// The methods below serve requests that other members forward to the leader. They check only
// leadership; promotion also checks the client's token. They return the errors that peer.Handlers
// documents, among others. They may be called before Run.

// PromoteLocal promotes a learner to a voter. The forwarded token must belong to an administrator.
func (s *Server) PromoteLocal(ctx context.Context, id member.ID) ([]member.Member, error) {
	isLeader := s.leases.isLeader()
	if isLeader { // A new leader may not have applied the latest users and roles.
		if err := s.member.Barrier(ctx); err != nil {
			return nil, toPeerError(err)
		}
	}
	if users := s.member.View().Users; users.Enabled() {
		c := caller{}
		if token := peer.Token(ctx); token != "" {
			var err error
			if c, err = s.authn.verify(ctx, strings.TrimPrefix(token, bearer)); err != nil {
				return nil, err
			}
		}
		if err := users.Admin(c.asOf(users)); err != nil {
			return nil, err
		}
	}
	if !isLeader {
		return nil, toPeerError(replica.ErrNotLeader)
	}
	members, err := s.cluster.promote(ctx, id)
	if errors.Is(err, member.ErrRemoved) {
		err = member.ErrNotFound // The other member would retry after ErrRemoved.
	}
	return members, toPeerError(err)
}

// RenewLocal renews a lease for its full TTL.
func (s *Server) RenewLocal(ctx context.Context, id lease.ID) (ttl int64, err error) {
	ttl, err = s.leases.renewAsLeader(ctx, id)
	return ttl, toPeerError(err)
}

// TimeToLiveLocal returns a lease's remaining TTL. The response has no header.
func (s *Server) TimeToLiveLocal(ctx context.Context, id lease.ID, keys bool) (*pb.LeaseTimeToLiveResponse, error) {
	reply, err := s.leases.localTimeToLive(ctx, id, keys)
	return reply, toPeerError(err)
}

// toPeerError wraps an error in the corresponding error of package peer.
func toPeerError(err error) error {
	switch {
	case errors.Is(err, replica.ErrNotLeader):
		return fmt.Errorf("%w: %w", peer.ErrNotLeader, err)
	case errors.Is(err, replica.ErrTimeoutApply):
		return fmt.Errorf("%w: %w", peer.ErrBehind, err)
	}
	return err
}
