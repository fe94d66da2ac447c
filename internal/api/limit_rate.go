package api

import (
	"context"
	"time"

	"kvd/internal/api/admission"
	"kvd/internal/api/usage"
	"kvd/internal/base/clock"
	"kvd/internal/state"
)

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
