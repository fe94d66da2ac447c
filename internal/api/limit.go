package api

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/auth"
	"kvd/internal/state"
	"kvd/internal/usage"
)

// limitError is the error for a call that a limit of a role refuses.
func limitError(l auth.Limit) error {
	return status.Errorf(codes.ResourceExhausted,
		"etcdserver: the limit %v of role %q is reached; a user with the role root can change it with \"kvctl role limit\"", l.Limit, l.Role)
}

// roleGrantPermission proposes a grant, unless it stores a limit that makes no sense beside the role's others.
func (u *users) roleGrantPermission(ctx context.Context, r *pb.AuthRoleGrantPermissionRequest, _ []byte) (any, error) {
	if r.GetPerm().GetPermType() == usage.PermissionType {
		if err := u.member.Barrier(ctx); err != nil { // the others may just have been changed at another member
			return nil, err
		}
		users := u.member.View().Users
		if err := users.Admin(callerOf(ctx).asOf(users)); err != nil { // the refusal names limits
			return nil, err
		}
		stored, _ := users.Permissions(r.Name)
		if err := usage.CheckGrant(usage.PermissionType, r.Perm.Key, usage.LimitsIn(stored)); err != nil {
			return nil, status.Errorf(codes.InvalidArgument, "etcdserver: %v", err)
		}
	}
	return u.commands.propose(ctx, &state.Request{AuthRoleGrantPermission: r}, nil)
}

// lowestLimit returns the lowest limit of a kind that has no prefix.
func lowestLimit(limits []auth.Limit, kind usage.Kind) (lowest auth.Limit, ok bool) {
	for _, l := range limits {
		if l.Kind == kind && (!ok || l.Value < lowest.Value) {
			lowest, ok = l, true
		}
	}
	return lowest, ok
}

// addWithin adds one to what a caller holds, unless that would exceed a limit of this kind.
func addWithin(held *atomic.Int64, limits []auth.Limit, kind usage.Kind) error {
	l, limited := lowestLimit(limits, kind)
	if held.Add(1) > l.Value && limited {
		held.Add(-1)
		return limitError(l)
	}
	return nil
}

// limitsOf returns the limits of the caller of ctx.
func (c *core) limitsOf(ctx context.Context) []auth.Limit {
	if users := c.member.View().Users; users.Enabled() {
		return users.LimitsOf(callerOf(ctx).name)
	}
	return nil
}

// submitWithin proposes a command unless it would exceed a limit of its caller. Only puts can:
// whatever removes something goes on.
func (p *proposer) submitWithin(ctx context.Context, limits []auth.Limit, req *state.Request, raw []byte) (any, error) {
	writes, _ := mostPuts(req, func(*pb.PutRequest) (int64, error) { return 1, nil })
	if writes == 0 {
		return p.member.Propose(ctx, req, raw)
	}
	// A caller without permission must not learn how full a prefix is, or reserve a part of it.
	if err := permit(ctx, p.member.View(), req); err != nil {
		return nil, err
	}
	if err := p.accounts.of(ctx).writes.check(limits, writes); err != nil {
		return nil, err
	}
	release, err := p.space.reserve(p.member, limits, req)
	if err != nil {
		return nil, err
	}
	defer release()
	return p.member.Propose(context.WithoutCancel(ctx), req, raw) // it is applied even if its caller goes
}

// mostPuts adds up a number for each put of a command. Of the two branches of a transaction it takes
// the larger sum, because it is not known yet which will run.
func mostPuts(req *state.Request, number func(*pb.PutRequest) (int64, error)) (most int64, err error) {
	if req.Put != nil {
		return number(req.Put)
	}
	for _, ops := range [][]*pb.RequestOp{req.Txn.GetSuccess(), req.Txn.GetFailure()} {
		var sum int64
		for _, op := range ops {
			n, err := mostPuts(&state.Request{Put: op.GetRequestPut(), Txn: op.GetRequestTxn()}, number)
			if err != nil {
				return 0, err
			}
			sum += n
		}
		most = max(most, sum)
	}
	return most, nil
}

// rateLimiter is a token bucket that holds the writes of one second. The zero value is full.
type rateLimiter struct {
	mu   sync.Mutex
	full time.Time // when the bucket will be full again
}

// check counts n writes, or refuses them.
func (r *rateLimiter) check(limits []auth.Limit, n int64) error {
	if l, ok := lowestLimit(limits, usage.Writes); ok && !r.allow(n, l.Value, time.Now()) {
		return limitError(l)
	}
	return nil
}

// allow takes n tokens if there is at least one. So a transaction with more puts than a second
// allows can run, and the writes after it wait the longer.
func (r *rateLimiter) allow(n, perSecond int64, now time.Time) bool {
	each := time.Second / time.Duration(perSecond)
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.full.Before(now) {
		r.full = now
	}
	if r.full.Sub(now)+each > time.Second {
		return false
	}
	r.full = r.full.Add(time.Duration(n) * each)
	return true
}
