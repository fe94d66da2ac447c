package api

import (
	"context"
	"errors"
	"sync"

	"kvd/internal/state/lease"
)

// renewAsLeader renews a lease at this member.
//
// A leader applies an entry only after its own disk has it, so its followers can acknowledge a grant seconds earlier
// if that disk is slow. Clients give up a session whose first renewal takes that long. If the lease does not appear
// promptly, the leader therefore asks the other members for it.
func (l *leases) renewAsLeader(ctx context.Context, id lease.ID) (ttl int64, err error) {
	if _, isKnown := l.member.View().Leases.Lease(id); isKnown {
		return l.member.Renew(ctx, id, lease.Observation{})
	}
	prompt, cancel := context.WithTimeout(ctx, l.o.Election/4)
	defer cancel()
	ttl, err = l.member.Renew(prompt, id, lease.Observation{})
	if !errors.Is(err, context.DeadlineExceeded) || ctx.Err() != nil {
		return ttl, err
	}
	return l.member.Renew(ctx, id, l.observeElsewhere(ctx, id))
}

// observeElsewhere returns the observation of the first other member that has the lease, or the zero value.
func (l *leases) observeElsewhere(ctx context.Context, id lease.ID) (first lease.Observation) {
	ctx, cancel := context.WithTimeout(ctx, l.o.Election)
	defer cancel()
	var once sync.Once
	var queries sync.WaitGroup
	for _, m := range l.member.View().Members.Members() {
		if m.ID == l.memberID {
			continue
		}
		queries.Go(func() {
			if seen, err := l.peers.ObserveLease(ctx, m, id); err == nil && seen.TTL > 0 {
				once.Do(func() { first = seen })
				cancel()
			}
		})
	}
	queries.Wait()
	return first
}

// ObserveLease returns this member's observation of a lease. Its TTL is 0 if the member does not have the lease.
func (s *Server) ObserveLease(id lease.ID) lease.Observation {
	v := s.member.View()
	found, _ := v.Leases.Lease(id)
	return lease.Observation{Term: v.Term, Index: v.Applied, TTL: found.TTL}
}
