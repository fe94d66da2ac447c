package api

import (
	"context"
	"errors"
	"io"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/auth"
	"kvd/internal/lease"
	"kvd/internal/replica"
	"kvd/internal/rpc"
	"kvd/internal/state"
	"kvd/internal/wire"
)

// leases serves leases.
type leases struct {
	core
	commands *proposer
	open     *openCalls
	peers    Peers
	ids      *replica.IDs
}

func (l *leases) register(c *calls) {
	unary(c, rpc.LeaseGrant, state.DecodeLeaseGrant, l.leaseGrant)
	c.answerPromptly(rpc.LeaseGrant, l.startsPromptly, nil)
	unary(c, rpc.LeaseRevoke, decodeProto[pb.LeaseRevokeRequest], l.leaseRevoke)
	unary(c, rpc.LeaseTimeToLive, decodeProto[pb.LeaseTimeToLiveRequest], l.leaseTimeToLive)
	unary(c, rpc.LeaseLeases, decodeProto[pb.LeaseLeasesRequest], l.leaseLeases)
	stream(c, rpc.LeaseKeepAlive, l.leaseKeepAlive)
}

func (l *leases) leaseGrant(ctx context.Context, r *pb.LeaseGrantRequest, _ []byte) (any, error) {
	req := &state.Request{LeaseGrant: r}
	if err := l.commands.checkQuota(ctx, req); err != nil {
		return nil, err
	}
	if r.ID == 0 {
		r.ID = l.newLease()
	}
	if err := l.commands.checkLease(ctx, r); err != nil {
		return nil, err
	}
	return l.commands.propose(ctx, req, nil)
}

// newLease returns the ID of a new lease. It is chosen before the command is proposed, as
// applying a command must give the same result on all members. IDs ascend, so that new
// leases are stored side by side.
func (l *leases) newLease() int64 {
	for {
		if id := int64(l.ids.Next() &^ (1 << 63)); id != 0 {
			return id
		}
	}
}

func (l *leases) leaseRevoke(ctx context.Context, r *pb.LeaseRevokeRequest, _ []byte) (any, error) {
	return l.commands.propose(ctx, &state.Request{LeaseRevoke: r}, nil)
}

// leaseTimeToLive returns how long a lease has left, which only the leader knows; -1 if
// the lease does not exist.
func (l *leases) leaseTimeToLive(ctx context.Context, r *pb.LeaseTimeToLiveRequest, _ []byte) (any, error) {
	ctx, done := l.open.Add(ctx, 0)
	defer done()
	id := lease.ID(r.ID)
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
		reply, err = &pb.LeaseTimeToLiveResponse{ID: r.ID, TTL: -1}, nil
	}
	if err != nil {
		return nil, err
	}
	after := l.member.View()
	if r.Keys && after.Users.Enabled() && after.Users.Revision() != before.Users.Revision() {
		return nil, auth.ErrOldRevision // permissions were checked against the old users
	}
	// The leader may have attached keys that this member did not have when it checked.
	if r.Keys && after.Users.Enabled() {
		who := callerOf(ctx).asOf(after.Users)
		for _, key := range reply.Keys {
			if err := permit(ctx, after, &state.Request{Range: &pb.RangeRequest{Key: key}}); err != nil && after.Users.Admin(who) != nil {
				return nil, err
			}
		}
	}
	reply.Header = l.protoHeader(after)
	return reply, nil
}

// localTimeToLive answers leaseTimeToLive if this member leads. The reply has no header.
func (l *leases) localTimeToLive(ctx context.Context, id lease.ID, keys bool) (*pb.LeaseTimeToLiveResponse, error) {
	left, err := l.member.Remaining(ctx, id)
	if err != nil {
		return nil, err
	}
	v := l.member.View()
	granted, ok := v.Leases.Lease(id)
	if !ok {
		return nil, lease.ErrNotFound // the lease has ended meanwhile
	}
	reply := &pb.LeaseTimeToLiveResponse{ID: int64(id), TTL: int64(left / time.Second), GrantedTTL: granted.TTL}
	if keys {
		for key := range v.LeaseKeys(id) {
			reply.Keys = append(reply.Keys, []byte(key))
		}
	}
	return reply, nil
}

func (l *leases) leaseLeases(ctx context.Context, _ *pb.LeaseLeasesRequest, _ []byte) (any, error) {
	ids, err := l.member.Leases(ctx)
	if err != nil {
		return nil, err
	}
	v := l.member.View()
	if err := v.PermitLeases(callerOf(ctx).asOf(v.Users), false, ids...); err != nil {
		return nil, err
	}
	reply := &pb.LeaseLeasesResponse{Header: l.protoHeader(v)}
	for _, id := range ids {
		reply.Leases = append(reply.Leases, &pb.LeaseStatus{ID: int64(id)})
	}
	return reply, nil
}

// maxPendingRenewals is how many requests of a stream are read before the first of them
// is answered. After that the client must wait.
const maxPendingRenewals = 256

// leaseKeepAlive renews leases in the order of the requests; if a lease does not exist,
// its TTL is 0. It ends when the client closes its side, or at the first other error.
// Clients renew all leases that are due at the same time, so requests that have come in
// meanwhile are handled together.
func (l *leases) leaseKeepAlive(c *call) error {
	asked := make(chan lease.ID, maxPendingRenewals)
	var end error
	go func() { // ends with the stream, that is when this function returns
		defer close(asked)
		end = l.readKeepAlives(c, asked)
	}()
	r := renewals{leases: l, call: c}
	for {
		select {
		case id, more := <-asked:
			if !more {
				return end
			}
			if err := r.renewAndReply(takePending(r.ids[:0], id, asked)); err != nil {
				return err
			}
		case <-c.ctx.Done():
			return context.Cause(c.ctx)
		}
	}
}

// readKeepAlives reads requests until the client closes its side.
func (l *leases) readKeepAlives(c *call, asked chan<- lease.ID) error {
	for {
		in, err := c.receive()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			c.failed(err, "receive", "lease-keepalive")
			return err
		}
		id, err := decodeRenewal(in)
		if err != nil {
			return c.malformed(err)
		}
		select {
		case asked <- id:
		case <-c.ctx.Done():
			return context.Cause(c.ctx)
		}
	}
}

// takePending appends the first ID and those that wait behind it.
func takePending(ids []lease.ID, first lease.ID, asked <-chan lease.ID) []lease.ID {
	ids = append(ids, first)
	for len(ids) < maxPendingRenewals {
		select {
		case id, more := <-asked:
			if !more {
				return ids // the caller will find the channel closed, too
			}
			ids = append(ids, id)
		default:
			return ids
		}
	}
	return ids
}

// renewals answers the requests of one LeaseKeepAlive call.
type renewals struct {
	leases *leases
	call   *call
	ids    []lease.ID                // reused
	ttls   [maxPendingRenewals]int64 // reused
}

// renewAndReply renews leases and answers for each of them, in order.
func (r *renewals) renewAndReply(ids []lease.ID) error {
	r.ids = ids
	// The header is taken before renewing. Otherwise its revision could be one at which
	// the lease has ended already.
	h := r.leases.header(r.leases.member.View())
	ctx, err := r.call.authorize()
	if err != nil {
		return err
	}
	for len(ids) > 0 {
		n := r.leases.renewLocal(ctx, ids, r.ttls[:])
		if n == 0 {
			ttl, err := r.leases.renew(ctx, ids[0])
			if errors.Is(err, lease.ErrNotFound) {
				ttl, err = 0, nil
			}
			if err != nil {
				return err
			}
			r.ttls[0], n = ttl, 1
		}
		for i, id := range ids[:n] {
			if err := r.call.send(encode(renewal{id, r.ttls[i]}, h)); err != nil {
				r.call.failed(err, "send", "lease-keepalive")
				return err
			}
		}
		ids = ids[n:]
	}
	return nil
}

// renewLocal renews the first of some leases, as many as this member can renew without
// waiting, and returns their number.
func (l *leases) renewLocal(ctx context.Context, ids []lease.ID, ttls []int64) int {
	v := l.member.View()
	if l.member.Status().Leader != uint64(l.memberID) || v.PermitLeases(callerOf(ctx).asOf(v.Users), true, ids...) != nil {
		return 0
	}
	n, err := l.member.RenewNow(ctx, ids, ttls)
	if err != nil {
		return 0
	}
	return n
}

// renew renews a lease at the leader. As this keeps the lease's keys alive, the caller
// needs permission to write them.
func (l *leases) renew(ctx context.Context, id lease.ID) (ttl int64, err error) {
	v := l.member.View()
	if err := v.PermitLeases(callerOf(ctx).asOf(v.Users), true, id); err != nil {
		return 0, err
	}
	return l.renewAtLeader(ctx, id)
}

// renewAtLeader renews a lease without checking permissions.
func (l *leases) renewAtLeader(ctx context.Context, id lease.ID) (ttl int64, err error) {
	return atLeader(ctx, &l.core,
		func(ctx context.Context) (int64, error) { return l.member.Renew(ctx, id) },
		func(ctx context.Context, urls []string) (int64, error) { return l.peers.Renew(ctx, urls, id) },
		lease.ErrNotFound)
}

// decodeRenewal decodes a LeaseKeepAliveRequest.
func decodeRenewal(b []byte) (lease.ID, error) {
	if f := wire.Read(b); f.Next() && f.IsVarint(1) && len(f.Raw()) == len(b) {
		return lease.ID(f.Uint), nil
	}
	r, err := decodeProto[pb.LeaseKeepAliveRequest](b)
	return lease.ID(r.ID), err
}

// renewal is a LeaseKeepAliveResponse.
type renewal struct {
	id  lease.ID
	ttl int64
}

func (r renewal) AppendTo(b []byte, h state.Header) []byte {
	b = appendHeader(b, h)
	b = wire.AppendInt(b, 2, uint64(r.id))
	return wire.AppendInt(b, 3, uint64(r.ttl))
}
