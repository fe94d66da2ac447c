package api

import (
	"context"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tidwall/btree"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/limit/admission"
	"kvd/internal/limit/usage"
	"kvd/internal/state"
	"kvd/internal/state/auth"
	"kvd/internal/state/lease"
)

func shareError(resource, option string, bound, total, held int64) error {
	return status.Errorf(codes.ResourceExhausted,
		"etcdserver: there are more %s than %s (%d) allows, and too little of the reserve above that limit is left for "+
			"this caller; the cluster's operator can raise that option (in use: %d, by this caller: %d)",
		resource, option, bound, total, held)
}

// Approximate memory per watcher and per lease. A watcher with long keys counts as several
// watchers.
const (
	WatcherBytes = 1 << 10
	LeaseBytes   = 256
)

// watcherShares limits the number of watchers on this member.
type watcherShares struct {
	bound int64
	total atomic.Int64 // sum of watcherCost over all watchers
}

// watcherCost returns the cost of watching a range, in units of one ordinary watcher. The range's
// start and end keys count twice, because they are stored twice.
func watcherCost(key, end []byte) int64 { return 1 + int64(2*(len(key)+len(end)))/WatcherBytes }

// acquire counts a new watcher, or rejects it. On success, the caller must call release. See
// addWithin for the meaning of absent.
func (s *watcherShares) acquire(a *account, limits []auth.Limit, cost, absent int64) error {
	if err := addWithin(&a.watchers, limits, usage.Watches, absent); err != nil {
		return err
	}
	if !admission.WithinShare(a.watcherCost.Add(cost), s.total.Add(cost), s.bound) {
		s.release(a, cost)
		return shareError("watchers", "max-watchers", s.bound, s.total.Load(), a.watcherCost.Load())
	}
	return nil
}

func (s *watcherShares) release(a *account, cost int64) {
	s.total.Add(-cost)
	a.watcherCost.Add(-cost)
	a.watchers.Add(-1)
}

// leaseOwners records the callers to whom this member has granted leases since it started. The
// replicated data does not record the owner of a lease. The zero value is ready to use.
type leaseOwners struct {
	mu     sync.Mutex
	byID   btree.Map[lease.ID, leaseOwner] // generated IDs increase, so insertions into a B-tree stay in the CPU cache
	pruned lease.ID                        // where the next prune resumes
}

type leaseOwner struct {
	account   *account
	due       int64 // Unix time in seconds by which the grant has been applied or has failed
	regranted bool  // the lease may be granted again right after its revocation; see regrant
}

// checkLease counts a lease that is about to be granted to the caller of ctx, or rejects it. It may
// wait if the caller has a rate limit.
func (p *proposer) checkLease(ctx context.Context, r *pb.LeaseGrantRequest) error {
	if _, err := p.throttle(ctx, &state.Request{LeaseGrant: r}); err != nil || r.TTL > lease.MaxTTL {
		return err
	}
	a := p.accounts.of(ctx)
	limits := p.limitsOf(ctx)
	all := p.member.View().Leases
	id := lease.ID(r.ID)
	due := time.Now().Add(p.o.RequestTimeout).Unix()
	if _, exists := all.Lease(id); exists {
		p.leaseOwners.regrant(id, due)
		return nil
	}
	if !admission.WithinShare(a.leases.Load()+1, int64(all.Len())+1, p.o.MaxLeases) {
		return shareError("leases", "max-leases", p.o.MaxLeases, int64(all.Len()), a.leases.Load())
	}
	if err := addWithin(&a.leases, limits, usage.Leases, 0); err != nil {
		return p.accounts.countRejection(a, err)
	}
	p.leaseOwners.add(id, leaseOwner{account: a, due: due})
	return nil
}

// add records the owner of a lease. The owner's account must already include the lease.
func (o *leaseOwners) add(id lease.ID, owner leaseOwner) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if old, replaced := o.byID.Load(id, owner); replaced {
		old.account.leases.Add(-1)
	}
}

// regrant records an attempt to grant a lease that already exists. The attempt succeeds only if the
// lease is revoked just before the grant is applied. A revocation therefore no longer proves that
// the lease is gone, so the lease stays counted until prune finds that it does not exist.
func (o *leaseOwners) regrant(id lease.ID, due int64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if owner, ok := o.byID.Get(id); ok {
		o.byID.Set(id, leaseOwner{owner.account, due, true})
	}
}

func (o *leaseOwners) remove(id lease.ID) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if owner, _ := o.byID.Get(id); !owner.regranted {
		o.removeLocked(id)
	}
}

func (o *leaseOwners) removeLocked(id lease.ID) {
	if owner, ok := o.byID.Delete(id); ok {
		owner.account.leases.Add(-1)
	}
}

// pruneBatch is the number of leases that one call to prune examines.
const pruneBatch = 2048

// prune examines the next batch of leases. It removes those that do not exist although no
// revocation was reported, which happens when a grant fails or a snapshot replaces the data.
func (o *leaseOwners) prune(all lease.View, now time.Time) {
	o.mu.Lock()
	defer o.mu.Unlock()
	from, seen := o.pruned, 0
	o.pruned = math.MinInt64
	var gone []lease.ID
	o.byID.Ascend(from, func(id lease.ID, owner leaseOwner) bool {
		seen++
		if seen > pruneBatch {
			o.pruned = id
			return false
		}
		if _, exists := all.Lease(id); !exists && owner.due < now.Unix() {
			gone = append(gone, id)
		}
		return true
	})
	for _, id := range gone {
		o.removeLocked(id)
	}
}

// LeaseEnded must be called for each lease that is revoked or expires, before the response to the
// revocation is sent.
func (s *Server) LeaseEnded(id lease.ID) { s.commands.leaseOwners.remove(id) }
