package api

import (
	"context"
	"fmt"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/api/usage"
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
	return status.New(codes.ResourceExhausted, e.message)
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
func sumOverPuts(req *state.Request, measure func(*pb.PutRequest) int64) (largest int64) {
	if req.Put != nil {
		return measure(req.Put)
	}
	for _, ops := range [][]*pb.RequestOp{req.Txn.GetSuccess(), req.Txn.GetFailure()} {
		var sum int64
		for _, op := range ops {
			sum += sumOverPuts(&state.Request{Put: op.GetRequestPut(), Txn: op.GetRequestTxn()}, measure)
		}
		largest = max(largest, sum)
	}
	return largest
}
