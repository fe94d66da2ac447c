package api

import (
	"context"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state"
)

// proposer proposes commands on behalf of callers, and enforces quotas and role limits.
type proposer struct {
	core
	accounts    *accounts
	meters      *meters // for replies that the applier leaves incomplete
	space       spaceLimits
	history     historyLimits
	leaseOwners leaseOwners
}

func newProposer(c core, accounts *accounts, meters *meters, historyFile string) *proposer {
	p := &proposer{core: c, accounts: accounts, meters: meters}
	if historyFile == "" {
		return p
	}
	if err := p.history.load(&p.core, historyFile); err != nil {
		p.logger.Warn("failed to read the history usage of roles, so it starts from zero", "path", historyFile, "error", err)
	}
	return p
}

// setCaller records the caller's identity in a command.
func (p *proposer) setCaller(ctx context.Context, req *state.Request) {
	if who := callerOf(ctx); who.known {
		as := who.asOf(p.member.View().Users)
		req.Header = &pb.RequestHeader{Username: as.Name, AuthRevision: as.Revision}
	}
}

// submit runs a command on behalf of the caller and waits for its result.
func (p *proposer) submit(ctx context.Context, req *state.Request, raw []byte) (any, error) {
	p.setCaller(ctx, req)
	if limits := p.limitsOf(ctx); limits != nil {
		return p.submitWithin(ctx, limits, req, raw)
	}
	return p.member.Propose(ctx, req, raw)
}

// propose runs a command on behalf of the caller and encodes the reply. It may return the value
// deferred in place of a reply, so a handler must pass on the results of propose unchanged.
func (p *proposer) propose(ctx context.Context, req *state.Request, raw []byte) (any, error) {
	if call, ok := ctx.(*unaryCall); ok && call.mayDefer {
		if call.caller.known && p.limitsOf(call) != nil { // Checking role limits may block.
			return call.later(call, func(ctx context.Context) (any, error) { return p.propose(ctx, req, raw) })
		}
		p.setCaller(ctx, req)
		return p.proposeDeferred(call, req, raw)
	}
	result, err := p.submit(ctx, req, raw)
	if err != nil {
		return nil, err
	}
	return p.encodeResult(ctx, result)
}

// encodeResult encodes the result of a command.
func (p *proposer) encodeResult(ctx context.Context, result any) (any, error) {
	recordBranch(ctx, result)
	if r, ok := withValues(result); ok {
		return p.encodeValues(ctx, r)
	}
	return encode(result.(reply), p.header(p.member.View())), nil
}

// maxPending is an upper bound on the bytes that can be waiting to be written to the database. If
// more than this much of the quota is free, proposer.fits does not need to look up the actual
// number.
const maxPending = 512 << 20

// fits reports whether the quota has space for the given number of additional bytes. It counts the
// pages in use and the pending writes. Free pages do not count, because they are reused.
func (p *proposer) fits(cost int64) bool {
	used := p.store.InUse() + cost
	return used+maxPending < p.o.QuotaBytes || used+int64(p.member.Pending()) < p.o.QuotaBytes
}

// checkQuota rejects a request that could exceed the database quota, or that adds to an index that
// has reached its quota. It raises this member's NOSPACE alarm, after which all members reject such
// requests. At apply time only the alarm decides, because sizes and quotas differ between members.
func (p *proposer) checkQuota(ctx context.Context, req *state.Request) error {
	cost := state.Cost(req)
	switch {
	case cost == 0:
		return nil
	case p.o.QuotaBytes >= 0 && !p.fits(cost):
		p.raiseNoSpace(ctx, "raised the NOSPACE alarm because a request would exceed the database quota",
			"in-use-bytes", p.store.InUse(), "request-bytes", cost, "quota", p.o.QuotaBytes)
	case p.o.Index.Quota > 0 && p.member.View().Keys.IndexBytes() >= p.o.Index.Quota:
		p.raiseNoSpace(ctx, "raised the NOSPACE alarm because the index has reached quota-index-bytes",
			"index-bytes", p.member.View().Keys.IndexBytes(), "quota", p.o.Index.Quota)
	default:
		return nil
	}
	return errNoSpace
}

// raiseNoSpace raises this member's NOSPACE alarm and logs the reason, unless the alarm is already
// raised.
func (p *proposer) raiseNoSpace(ctx context.Context, why string, attrs ...any) {
	if slices.Contains(p.member.View().Alarms, state.Alarm{Member: p.memberID, Type: pb.AlarmType_NOSPACE}) {
		return
	}
	_, err := p.member.Propose(ctx, &state.Request{Alarm: &pb.AlarmRequest{
		MemberID: uint64(p.memberID), Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE,
	}}, nil)
	if err != nil {
		p.logger.Error("failed to raise the NOSPACE alarm although a quota is exceeded", "error", err)
		return
	}
	p.logger.Warn(why, attrs...)
}
