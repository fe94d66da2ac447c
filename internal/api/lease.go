package api

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state"
	"kvd/internal/state/auth"
	"kvd/internal/state/lease"
	"kvd/internal/transport/rpc"
)

// leases implements the Lease service.
type leases struct {
	core
	commands *proposer
	open     *openCalls
	peers    Peers
	lastID   atomic.Uint64 // see newLeaseID

	renewalSlots chan struct{} // semaphore; see maxConcurrentRenewals
}

func (l *leases) register(d *dispatcher) {
	unary(d, rpc.LeaseGrant, state.DecodeLeaseGrant, l.leaseGrant)
	d.proposeInline(rpc.LeaseGrant)
	unary(d, rpc.LeaseRevoke, decodeProto[pb.LeaseRevokeRequest], l.leaseRevoke)
	unary(d, rpc.LeaseTimeToLive, decodeProto[pb.LeaseTimeToLiveRequest], l.leaseTimeToLive)
	unary(d, rpc.LeaseLeases, decodeProto[pb.LeaseLeasesRequest], l.leaseLeases)
	stream(d, rpc.LeaseKeepAlive, l.leaseKeepAlive)
}

func (l *leases) leaseGrant(ctx context.Context, r *pb.LeaseGrantRequest, _ []byte) (any, error) {
	// The grant may wait for a rate limit.
	if call, ok := ctx.(*unaryCall); ok && call.mayDefer && call.caller.known && l.limitsOf(call) != nil {
		return call.later(call, func(ctx context.Context) (any, error) { return l.leaseGrant(ctx, r, nil) })
	}
	req, err := l.prepareGrant(ctx, r.ID, r.TTL)
	if err != nil {
		return nil, err
	}
	return l.commands.propose(ctx, req, nil)
}

// prepareGrant returns the command that grants a lease, if the limits allow another lease. If id is
// 0, it chooses a new ID.
func (l *leases) prepareGrant(ctx context.Context, id, ttl int64) (*state.Request, error) {
	if id == 0 {
		id = l.newLeaseID()
	}
	req := state.NewGrant(id, max(ttl, l.o.Proposals.MinLeaseTTL))
	if err := l.commands.checkQuota(ctx, req); err != nil {
		return nil, err
	}
	return req, l.commands.checkLease(ctx, req.LeaseGrant)
}

// newLeaseID returns a new lease ID. The ID is chosen before the command is proposed, because
// applying a command must give the same result on all members. IDs increase, so new leases are
// stored next to each other. They start at a random value, because two members can share the parts of their
// IDs and start times from which etcd derives them.
func (l *leases) newLeaseID() int64 {
	for {
		if id := int64(l.lastID.Add(1) &^ (1 << 63)); id != 0 {
			return id
		}
	}
}

func (l *leases) leaseRevoke(ctx context.Context, r *pb.LeaseRevokeRequest, _ []byte) (any, error) {
	return l.commands.propose(ctx, &state.Request{LeaseRevoke: r}, nil)
}

// leaseTimeToLive returns a lease's remaining TTL, which only the leader knows. The TTL is -1 if
// the lease does not exist.
func (l *leases) leaseTimeToLive(ctx context.Context, r *pb.LeaseTimeToLiveRequest, _ []byte) (any, error) {
	ctx, done := l.open.Add(ctx, 0)
	defer done()
	id := lease.ID(r.ID)
	// The leader lists its current keys, so the caller must be judged by the current users and roles.
	if r.Keys {
		if err := confirmCaller(ctx); err != nil {
			return nil, err
		}
	}
	before := l.member.View()
	if r.Keys {
		if err := before.PermitLeases(callerOf(ctx).asOf(before.Users), false, id); err != nil {
			return nil, err
		}
	}
	reply, err := atLeader(ctx, &l.core,
		func(ctx context.Context) (*pb.LeaseTimeToLiveResponse, error) {
			return l.localTimeToLive(ctx, id, r.Keys)
		},
		func(ctx context.Context, urls []string) (*pb.LeaseTimeToLiveResponse, error) {
			return l.peers.TimeToLive(ctx, urls, id, r.Keys)
		},
		lease.ErrNotFound)
	if errors.Is(err, lease.ErrNotFound) {
		reply = &pb.LeaseTimeToLiveResponse{ID: r.ID, TTL: -1}
		err = nil
	}
	if err != nil {
		return nil, err
	}
	after := l.member.View()
	who, err := callerOf(ctx).verifiedIn(after.Users)
	if err != nil {
		return nil, err
	}
	if r.Keys && after.Users.Enabled() && after.Users.Revision() != before.Users.Revision() {
		return nil, auth.ErrOldRevision // The permission check used outdated users and roles.
	}
	// The leader may report keys that this member had not yet applied when it checked permissions.
	if r.Keys && after.Users.Enabled() {
		for _, key := range reply.Keys {
			if err := permit(ctx, after, &state.Request{Range: &pb.RangeRequest{Key: key}}); err != nil && after.Users.Admin(who) != nil {
				return nil, err
			}
		}
	}
	reply.Header = l.protoHeader(after)
	return reply, nil
}

// localTimeToLive serves leaseTimeToLive on the leader. The response has no header.
func (l *leases) localTimeToLive(ctx context.Context, id lease.ID, keys bool) (*pb.LeaseTimeToLiveResponse, error) {
	left, err := l.member.Remaining(ctx, id)
	if err != nil {
		return nil, err
	}
	v := l.member.View()
	granted, ok := v.Leases.Lease(id)
	if !ok {
		return nil, lease.ErrNotFound // The lease was revoked in the meantime.
	}
	reply := &pb.LeaseTimeToLiveResponse{ID: int64(id), TTL: int64(left / time.Second), GrantedTTL: granted.TTL}
	if keys {
		reply.Keys = copyKeys(v.LeaseKeys(id))
	}
	return reply, nil
}

// copyKeys copies the keys into one buffer. It iterates twice, which costs less than collecting the
// garbage of growing slices.
func copyKeys(keys iter.Seq[string]) [][]byte {
	count, size := 0, 0
	for key := range keys {
		count++
		size += len(key)
	}
	all := slices.Grow([][]byte(nil), count)
	buffer := make([]byte, 0, size)
	for key := range keys {
		buffer = append(buffer, key...)
		all = append(all, slices.Clip(buffer[len(buffer)-len(key):]))
	}
	return all
}

func (l *leases) leaseLeases(ctx context.Context, _ *pb.LeaseLeasesRequest, _ []byte) (any, error) {
	ids, err := l.member.Leases(ctx)
	if err != nil {
		return nil, err
	}
	v := l.member.View()
	who, err := callerOf(ctx).verifiedIn(v.Users)
	if err != nil {
		return nil, err
	}
	if err := v.PermitLeases(who, false, ids...); err != nil {
		return nil, err
	}
	reply := &pb.LeaseLeasesResponse{Header: l.protoHeader(v)}
	for _, id := range ids {
		reply.Leases = append(reply.Leases, &pb.LeaseStatus{ID: int64(id)})
	}
	return reply, nil
}

func (l *leases) isLeader() bool { return l.member.Status().Leader == uint64(l.memberID) }

// renewLocal renews the leases in order for as long as this member can do so without waiting. It
// returns the number that it has renewed.
func (l *leases) renewLocal(ctx context.Context, ids []lease.ID, ttls []int64) int {
	v := l.member.View()
	if !l.isLeader() || v.PermitLeases(callerOf(ctx).asOf(v.Users), true, ids...) != nil {
		return 0
	}
	n, err := l.member.RenewNow(ctx, ids, ttls)
	if err != nil {
		return 0
	}
	return n
}

// renew renews a lease on the leader. Renewing keeps the lease's keys alive, so the caller needs
// write permission on them. See renewAtLeader for final.
func (l *leases) renew(ctx context.Context, id lease.ID, final ...error) (ttl int64, err error) {
	v := l.member.View()
	if err := v.PermitLeases(callerOf(ctx).asOf(v.Users), true, id); err != nil {
		return 0, err
	}
	return l.renewAtLeader(ctx, id, final...)
}

// errNotForwarded wraps the error of one attempt to forward a renewal.
var errNotForwarded = errors.New("forward the renewal")

// renewAtLeader renews a lease without checking permissions. It does not retry after a final error.
func (l *leases) renewAtLeader(ctx context.Context, id lease.ID, final ...error) (ttl int64, err error) {
	return atLeader(ctx, &l.core,
		func(ctx context.Context) (int64, error) { return l.renewAsLeader(ctx, id) },
		func(ctx context.Context, urls []string) (int64, error) { return l.forwardRenewal(ctx, urls, id) },
		append(final, lease.ErrNotFound)...)
}

// forwardRenewal renews a lease on another member. A leader with a slow disk applies entries later
// than this member, so it may renew a lease whose revocation this member has already acknowledged.
// The result is therefore checked against the local view.
func (l *leases) forwardRenewal(ctx context.Context, urls []string, id lease.ID) (ttl int64, err error) {
	if ttl, err = l.peers.Renew(ctx, urls, id); err != nil {
		return 0, fmt.Errorf("%w: %w", errNotForwarded, err)
	}
	if _, known := l.member.View().Leases.Lease(id); known {
		return ttl, nil
	}
	// This member may not have applied the grant yet. If it cannot catch up either, for example
	// because its disk hangs, the leader knows better, and the client must not lose its lease.
	ctx, cancel := context.WithTimeout(ctx, l.o.Election/2)
	defer cancel()
	if caughtUp := l.member.Barrier(ctx) == nil; !caughtUp {
		return ttl, nil
	}
	if _, known := l.member.View().Leases.Lease(id); !known {
		return 0, lease.ErrNotFound
	}
	return ttl, nil
}
