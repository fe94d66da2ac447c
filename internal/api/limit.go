package api

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/api/apierror"
	"kvd/internal/base/clock"
	"kvd/internal/limit/admission"
	"kvd/internal/limit/usage"
	"kvd/internal/state"
	"kvd/internal/state/auth"
)

// limitError reports that a request exceeds a role limit. Its code is ResourceExhausted, which
// etcd's client returns to the application without retrying. The member has already waited wherever
// waiting can help.
type limitError struct {
	role    string
	limit   usage.Limit // Value is unset for usage.History
	message string
}

func newLimitError(l auth.Limit, used, requested int64) *limitError {
	return &limitError{l.Role, l.Limit, fmt.Sprintf(
		"etcdserver: the limit %v of role %q is reached; "+
			"a user with the role root can change it with \"kvctl role limit\" (in use: %d, requested: %d)",
		l.Limit, l.Role, used, requested)}
}

func (e *limitError) Error() string { return e.GRPCStatus().Err().Error() }

// GRPCStatus returns the status that is sent to the client.
func (e *limitError) GRPCStatus() *status.Status {
	return apierror.RoleLimit(e.limit.Kind, e.message)
}

// lowestLimit returns the lowest limit of the given kind, which must be a kind without a prefix.
func lowestLimit(limits []auth.Limit, kind usage.Kind) (lowest auth.Limit, ok bool) {
	for _, l := range limits {
		if l.Kind == kind && (!ok || l.Value < lowest.Value) {
			lowest, ok = l, true
		}
	}
	return lowest, ok
}

// addWithin increments a counter, unless that would exceed a limit of the given kind. The parameter
// "absent" is the number of unreachable members. Their clients may have failed over to this member,
// so the limit is multiplied by 1+absent.
func addWithin(held *atomic.Int64, limits []auth.Limit, kind usage.Kind, absent int64) error {
	l, limited := lowestLimit(limits, kind)
	before := held.Add(1) - 1
	if limited && before/(1+absent) >= l.Value {
		held.Add(-1)
		return newLimitError(l, before, 1)
	}
	return nil
}

// limitsOf returns the role limits of the caller of ctx.
func (c *core) limitsOf(ctx context.Context) []auth.Limit {
	if users := c.member.View().Users; users.Enabled() {
		return users.LimitsOf(callerOf(ctx).name)
	}
	return nil
}

// submitWithin proposes a command unless it would exceed one of the caller's role limits. Only puts
// can exceed a limit, so commands without puts always pass.
func (p *proposer) submitWithin(ctx context.Context, limits []auth.Limit, req *state.Request, raw []byte) (any, error) {
	if countPuts(req) == 0 {
		return p.member.Propose(ctx, req, raw)
	}
	// A caller without permission must not learn how full a prefix is, or reserve space in it.
	if err := permit(ctx, p.member.View(), req); err != nil {
		return nil, err
	}
	ctx, err := p.throttle(ctx, req)
	if err != nil {
		return nil, err
	}
	release, err := p.space.reserve(ctx, p.member, limits, req)
	if err != nil {
		return nil, p.accounts.countRejection(p.accounts.of(ctx), err)
	}
	defer release()
	settle, err := p.history.reserve(&p.core, limits, req)
	if err != nil {
		return nil, p.accounts.countRejection(p.accounts.of(ctx), err)
	}
	// The command is applied even if the request is canceled.
	result, err := p.member.Propose(context.WithoutCancel(ctx), req, raw)
	settle(result)
	return result, err
}

func countPuts(req *state.Request) int64 {
	return sumOverPuts(req, func(*pb.PutRequest) int64 { return 1 })
}

// sumOverPuts returns the sum of measure(put) over the puts of a command. For a transaction it uses
// the branch with the larger sum, because it is not yet known which branch will run.
func sumOverPuts(req *state.Request, measure func(*pb.PutRequest) int64) int64 {
	if req.Put != nil {
		return measure(req.Put)
	}
	return sumOverTxnPuts(req.Txn, measure)
}

func sumOverTxnPuts(txn *pb.TxnRequest, measure func(*pb.PutRequest) int64) (largest int64) {
	for _, ops := range [][]*pb.RequestOp{txn.GetSuccess(), txn.GetFailure()} {
		var sum int64
		for _, op := range ops {
			if put := op.GetRequestPut(); put != nil {
				sum += measure(put)
			} else {
				sum += sumOverTxnPuts(op.GetRequestTxn(), measure)
			}
		}
		largest = max(largest, sum)
	}
	return largest
}

// maxLimitWait is the longest time that a write waits for a role limit.
const maxLimitWait = 5 * time.Second

// limitWait returns how long the write of ctx may wait for a limit. It leaves a quarter of the time
// until the deadline for the write itself, because a client that times out does not know whether
// the write was applied.
func limitWait(ctx context.Context) time.Duration {
	if deadline, ok := ctx.Deadline(); ok {
		return min(time.Until(deadline)/4*3, maxLimitWait)
	}
	return maxLimitWait
}

// throttledKey marks the context of a command that has passed the rate limiter.
type throttledKey struct{}

// throttle waits until the caller's writes-per-second limit admits a command. It rejects the
// command immediately if the wait would be too long. A second call with the returned context does
// not charge the command again. A caller can therefore wait for the limit early, before it acquires
// a resource that other clients need.
func (p *proposer) throttle(ctx context.Context, req *state.Request) (context.Context, error) {
	l, limited := lowestLimit(p.limitsOf(ctx), usage.Writes)
	if !limited || ctx.Value(throttledKey{}) != nil {
		return ctx, nil
	}
	writes := countPuts(req)
	if req.LeaseGrant != nil {
		writes = 1
	}
	if writes == 0 {
		return ctx, nil
	}
	a := p.accounts.of(ctx)
	interval := max(time.Second/time.Duration(l.Value), 1)
	wait, ok := a.writes.Reserve(writes, interval, limitWait(ctx), time.Now())
	if !ok {
		backlog := int64((wait+time.Second)/interval) - 1
		return ctx, p.accounts.countRejection(a, newLimitError(l, backlog, writes))
	}
	if wait > 0 {
		defer admission.BeginWait(ctx).End()
		if err := clock.Sleep(ctx, wait); err != nil {
			a.writes.Refund(writes, interval)
			return ctx, err
		}
	}
	a.writes.Count(writes, time.Now())
	return context.WithValue(ctx, throttledKey{}, true), nil
}

// roleGrantPermission proposes a permission grant. It rejects a limit that conflicts with the
// role's other limits, and an ordinary permission that would overwrite a limit.
func (u *users) roleGrantPermission(ctx context.Context, r *pb.AuthRoleGrantPermissionRequest, _ []byte) (any, error) {
	req := &state.Request{AuthRoleGrantPermission: r}
	kind := int32(r.GetPerm().GetPermType())
	key := r.GetPerm().GetKey()
	if kind != usage.PermissionType && !usage.IsKey(key) {
		return u.commands.propose(ctx, req, nil)
	}
	stored, err := u.storedLimits(ctx, r.Name)
	if err != nil {
		return nil, err
	}
	if err := usage.CheckGrant(kind, key, stored); err != nil {
		return nil, status.Errorf(codes.InvalidArgument, "etcdserver: %v", err)
	}
	return u.changeLimits(ctx, req, r.Name, "role limit set", limitsByKey(key))
}

func (u *users) roleRevokePermission(ctx context.Context, r *pb.AuthRoleRevokePermissionRequest, _ []byte) (any, error) {
	return u.changeLimits(ctx, &state.Request{AuthRoleRevokePermission: r}, r.Role, "role limit removed", limitsByKey(r.Key))
}

func (u *users) roleDelete(ctx context.Context, r *pb.AuthRoleDeleteRequest, _ []byte) (any, error) {
	stored, _ := u.member.View().Users.Permissions(r.Role)
	return u.changeLimits(ctx, &state.Request{AuthRoleDelete: r}, r.Role, "role limit deleted with its role", usage.LimitsIn(stored))
}

// storedLimits returns a role's limits, which are current because the dispatcher has run a read
// barrier. It requires an administrator, because the error for a conflict
// reveals the limits.
func (u *users) storedLimits(ctx context.Context, role string) ([]usage.Limit, error) {
	v := u.member.View()
	if err := permitAdmin(ctx, v); err != nil {
		return nil, err
	}
	stored, _ := v.Users.Permissions(role)
	return usage.LimitsIn(stored), nil
}

// limitsByKey returns the limit that is stored under a key, if there is one.
func limitsByKey(key []byte) []usage.Limit {
	if l, ok := usage.Parse(usage.PermissionType, key); ok {
		return []usage.Limit{l}
	}
	return nil
}

// changeLimits proposes a command and logs the limits that it changed.
func (u *users) changeLimits(ctx context.Context, req *state.Request, role, message string, limits []usage.Limit) (any, error) {
	if len(limits) == 0 {
		return u.commands.propose(ctx, req, nil)
	}
	result, err := u.commands.submit(context.WithoutCancel(ctx), req, nil) // It is applied even if the request is canceled.
	if err != nil {
		return nil, err
	}
	for _, l := range limits {
		u.logger.Info(message, "role", truncate(role), "limit", truncate(l.String()), "user", callerOf(ctx).name)
	}
	return u.commands.encodeResult(ctx, result)
}
