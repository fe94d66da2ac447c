package replica

import (
	"context"
	"log/slog"
	"math"
	"sync"
	"time"

	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
)

// Renew restarts a lease's TTL and returns for how many seconds the lease is guaranteed to last. That
// is normally its TTL; see confirmation. Only the leader can renew leases.
//
// If the lease has expired but is not yet revoked, Renew waits for the revocation and returns
// lease.ErrNotFound, as for an unknown lease. If the revocation does not happen in time, for
// example because an alarm blocks it, Renew returns ErrTimeout.
//
// Renew does not wait for the applier if seen shows that another member has already applied the grant.
func (r *Replica) Renew(ctx context.Context, id lease.ID, seen lease.Observation) (ttl int64, err error) {
	return callLoop(ctx, r, func(l *loop, reply reply[int64]) { l.leases.renew(id, seen, reply) })
}

// RenewNow renews leases in order, and stops at the first that cannot be renewed immediately, for
// example because it has expired or this member is not the leader. It returns the number renewed
// and stores their TTLs, in seconds, in ttls, which must be as long as ids.
//
// If the loop is idle, the calling goroutine acquires it and renews the leases inline. Two
// goroutine wakeups would cost more than the renewal itself.
func (r *Replica) RenewNow(ctx context.Context, ids []lease.ID, ttls []int64) (n int, err error) {
	if rounds := r.inbox.rounds; rounds.tryAcquire() {
		defer rounds.release()
		if rounds.failed != nil {
			return 0, ErrStopped
		}
		rounds.loop.now = time.Now()
		return rounds.loop.leases.renewFirst(ids, ttls), nil
	}
	return callLoop(ctx, r, func(l *loop, reply reply[int]) { reply(l.leases.renewFirst(ids, ttls), nil) })
}

// Remaining returns the time until a lease expires. It is negative for a lease that has expired but
// is not yet revoked. Only the leader knows the deadlines.
func (r *Replica) Remaining(ctx context.Context, id lease.ID) (time.Duration, error) {
	return callLoop(ctx, r, func(l *loop, reply reply[time.Duration]) { l.leases.remaining(id, reply) })
}

// leaseTracker tracks lease deadlines on the leader. It extends them when clients renew, and proposes
// the revocation of expired leases. The leases themselves are replicated state, but their deadlines
// exist only in the leader's memory, so a renewal normally writes nothing to the Raft log.
//
// The tracker is in one of three states:
//
//	inactive    servingTerm is 0. There are no deadlines. Calls fail with
//	            ErrNotLeader, or are parked if this member has just been elected.
//	building    promote has run, and building is not nil. Calls are parked, and
//	            lease changes are recorded in building.missed.
//	ready       Calls run, and expired leases are revoked.
//
// A call that cannot complete immediately waits in one of three places:
//
//   - parked, until the tracker is ready, an index is applied or a quorum confirms the leader. It
//     times out with ErrTimeoutApply.
//   - awaitingRevoke, if it renews an expired lease, until the lease is revoked. It then fails with
//     lease.ErrNotFound, or times out with ErrTimeout.
//   - resets, if it renews a lease that has a checkpoint, until the checkpoint is cleared.
//
// Losing leadership fails all of these with ErrNotLeader.
//
// Invariants:
//
//   - A lease is never revoked earlier than a leader has promised. A leader promises only what any
//     later leader will grant in promote. See confirmation for the rule.
//   - A renewal is acknowledged only while the log has no checkpoint for its lease, applied or not,
//     because a later leader would grant only the time in that checkpoint.
//   - An expired lease is never renewed, because its revocation may already be in the Raft log.
//   - Only the leader proposes revocations and checkpoints, and it never forwards them. It does not
//     repeat a revocation that raft has accepted unless the state machine rejected it, because a
//     duplicate could revoke a later lease with the same ID.
//
// The loop owns all fields. The only other goroutine involved is the one that fills
// building.deadlines; see deadlineBuild.
type leaseTracker struct {
	*raftState
	options *Options
	member  leaseMember
	propose func(*state.Request, func(error)) // see ownProposals.send
	logger  *slog.Logger
	metrics *Metrics
	// allowCheckpoints is Dependencies.AllowCheckpoints. While it returns false, checkpoints that
	// become due stay due.
	allowCheckpoints func(member.View) bool

	confirmation   confirmation
	checkpoints    map[lease.ID]uint64               // index of each lease's latest checkpoint, at least until it is applied
	deadlines      lease.Deadlines                   // empty unless this member is the leader
	building       *deadlineBuild                    // nil unless a new leader's deadlines are being built
	builders       sync.WaitGroup                    // goroutines that build deadlines; the loop waits for them on exit
	maxInline      int                               // deadlines for up to this many leases are built inline
	oldLeaderUntil time.Time                         // the previous leader may renew leases until this time
	nextScan       time.Time                         // when to scan for expired leases next
	revokes        []revocation                      // revocations that are not yet proposed
	revoking       map[lease.ID]uint64               // request ID of the newest revocation of each expired lease
	awaitingRevoke map[lease.ID][]waitingCall[int64] // renewals of leases that have expired
	resets         map[lease.ID][]reply[int64]       // renewals that wait for a checkpoint to be cleared
	parked         []parkedCall
}

// leaseMember is the part of Replica that leaseTracker uses.
type leaseMember interface {
	View() *state.View
	overloaded(*state.Request) bool
	ownEntry(*state.Request) (proposal, error)
	wakeLoop()
}

// leaseCall is a request about one lease. It may have to wait for the applier, or for a newly
// elected leader to become ready.
type leaseCall struct {
	commit uint64    // the commit index when the call arrived; entries committed later do not delay it
	began  time.Time // when the call arrived
	due    time.Time // when it fails with ErrTimeoutApply
	run    func(*leaseCall)
	fail   func(error)
}

// parkedCall is a call that is retried once index has been applied. All parked calls are also retried
// when the tracker becomes ready or the leader is confirmed, so those that wait only for that have
// the index math.MaxUint64.
type parkedCall struct {
	index uint64
	*leaseCall
}

func newLeaseTracker(s *raftState, r *Replica, propose func(*state.Request, func(error))) *leaseTracker {
	o := &r.options
	return &leaseTracker{
		raftState: s, options: o, member: r, propose: propose, logger: r.logger, metrics: r.metrics,
		allowCheckpoints: r.deps.AllowCheckpoints, checkpoints: map[lease.ID]uint64{},
		confirmation: confirmation{core: s.core, ids: r.ids, election: o.Election},
		maxInline:    maxInlineLeases, deadlines: lease.Deadlines{Retry: o.requestTimeout(), Checkpoints: o.LeaseCheckpoints},
		revoking: map[lease.ID]uint64{}, awaitingRevoke: map[lease.ID][]waitingCall[int64]{}, resets: map[lease.ID][]reply[int64]{},
	}
}

// renewFirst renews leases in order until one cannot be renewed immediately. It returns the number
// renewed.
func (t *leaseTracker) renewFirst(ids []lease.ID, ttls []int64) int {
	for i, id := range ids {
		var ok bool
		ttls[i], ok = t.tryRenew(id)
		if !ok {
			return i
		}
	}
	return len(ids)
}

// tryRenew renews a lease if that is possible without waiting.
func (t *leaseTracker) tryRenew(id lease.ID) (ttl int64, ok bool) {
	if !t.core.Leading() || !t.ready() {
		return 0, false
	}
	view := t.member.View()
	found, known := view.Leases.Lease(id)
	checkpointed := found.Remaining > 0 || t.checkpoints[id] > view.Applied
	if !known || checkpointed || t.expired(id) {
		return 0, false
	}
	ttl = t.confirmation.promise(t.now, found.TTL)
	if ttl == 0 {
		return 0, false
	}
	t.extend(found)
	t.metrics.renewed.Inc()
	return ttl, true
}

// expired reports whether a lease has passed its deadline.
func (t *leaseTracker) expired(id lease.ID) bool {
	at, ok := t.deadlines.Deadline(id)
	return ok && !at.After(t.now)
}

// extend sets a lease's deadline to one TTL from now, or from oldLeaderUntil if that is later.
func (t *leaseTracker) extend(found lease.Lease) {
	from := t.now
	if from.Before(t.oldLeaderUntil) {
		from = t.oldLeaderUntil
	}
	t.deadlines.Set(found.ID, from.Add(seconds(found.TTL)))
}

// start runs a call immediately, or parks it until the tracker is ready.
func (t *leaseTracker) start(run func(*leaseCall), fail func(error)) {
	t.resume(&leaseCall{t.core.commit, t.now, t.now.Add(t.options.requestTimeout()), run, fail})
}

func (t *leaseTracker) resume(c *leaseCall) {
	t.now = time.Now() // The process may have been paused while the call was parked.
	switch {
	case !t.core.Leading():
		c.fail(ErrNotLeader)
	case !t.ready():
		t.parked = append(t.parked, parkedCall{math.MaxUint64, c})
	default:
		c.run(c)
	}
}

// awaitConfirmation parks the call until a quorum has confirmed this leader again.
func (t *leaseTracker) awaitConfirmation(c *leaseCall) {
	t.parked = append(t.parked, parkedCall{math.MaxUint64, c})
	t.confirmation.request(t.now)
}

// failUnknown handles a call whose lease is not in the view. Clients give up a lease that is not
// found, so the call fails only if the view is known to be up to date, as for a linearizable read.
func (t *leaseTracker) failUnknown(c *leaseCall, view *state.View) {
	switch {
	case view.Applied < c.commit:
		t.parked = append(t.parked, parkedCall{c.commit, c})
	case !t.confirmation.since(c.began):
		t.awaitConfirmation(c)
	default:
		c.fail(lease.ErrNotFound)
	}
}

// renew renews a lease. It waits for the applier only if the lease is unknown or has a checkpoint.
// Otherwise every renewal would wait on a leader with a slow disk, whose applied index is always
// behind its commit index.
func (t *leaseTracker) renew(id lease.ID, seen lease.Observation, respond reply[int64]) {
	t.start(func(c *leaseCall) {
		view := t.member.View()
		found, known := view.Leases.Lease(id)
		switch {
		case !known && seen.Term == view.Term && seen.Index > view.Applied:
			t.renewUnapplied(c, seen.TTL, respond)
			return
		case !known:
			t.failUnknown(c, view)
			return
		case t.expired(id):
			t.awaitingRevoke[id] = append(t.awaitingRevoke[id], waitingCall[int64]{respond, c.due})
			return
		}
		t.extend(found) // The lease must not expire while the response waits.
		switch ttl := t.confirmation.promise(t.now, found.TTL); {
		case t.checkpoints[id] > view.Applied:
			t.parked = append(t.parked, parkedCall{t.checkpoints[id], c})
		case found.Remaining > 0: // The checkpoint may date from before checkpoints were disabled.
			t.reset(id, respond)
		case ttl == 0:
			t.awaitConfirmation(c)
		default:
			t.metrics.renewed.Inc()
			respond(ttl, nil)
		}
	}, func(err error) { respond(0, err) })
}

// renewUnapplied renews a lease whose grant is committed in this leader's term, but not applied here. There is no
// deadline to extend: the full TTL begins when this member applies the grant, or when a later leader is promoted.
// A grant of a later term would not do, because its TTL may have begun already.
func (t *leaseTracker) renewUnapplied(c *leaseCall, granted int64, respond reply[int64]) {
	ttl := t.confirmation.promise(t.now, granted)
	if ttl == 0 {
		t.awaitConfirmation(c)
		return
	}
	t.metrics.renewed.Inc()
	respond(ttl, nil)
}

func (t *leaseTracker) remaining(id lease.ID, respond reply[time.Duration]) {
	t.start(func(c *leaseCall) {
		view := t.member.View()
		found, known := view.Leases.Lease(id)
		at, tracked := t.deadlines.Deadline(id)
		switch {
		case !known:
			t.failUnknown(c, view)
		case view.Applied < c.commit:
			t.parked = append(t.parked, parkedCall{c.commit, c})
		case !t.confirmation.current(t.now):
			t.awaitConfirmation(c)
		case tracked:
			respond(at.Sub(t.now), nil)
		default:
			respond(seconds(found.Left()), nil)
		}
	}, func(err error) { respond(0, err) })
}

func seconds(n int64) time.Duration {
	const maxSeconds = int64(1<<63-1) / int64(time.Second)
	return time.Duration(min(n, maxSeconds)) * time.Second
}

// retryParked retries the calls that wait for index or an earlier one.
func (t *leaseTracker) retryParked(index uint64) {
	was := t.parked
	t.parked = nil
	for _, p := range was {
		if p.index <= index {
			t.resume(p.leaseCall)
		} else {
			t.parked = append(t.parked, p)
		}
	}
}

// leasesChanged updates the deadlines after entries have changed leases.
func (t *leaseTracker) leasesChanged(changes []state.LeaseChange) {
	if t.building != nil {
		t.building.missed = append(t.building.missed, changes...)
		return
	}
	now := time.Now()
	for _, c := range changes {
		id := c.Lease.ID
		if c.Ended {
			t.deadlines.Remove(id)
			if t.revoking[id] != 0 {
				delete(t.revoking, id)
				t.metrics.expired.Inc()
			}
			t.release(id, lease.ErrNotFound)
			continue
		}
		if t.servingTerm == 0 {
			continue
		}
		t.deadlines.SetNew(id, now.Add(seconds(c.Lease.Left())))
		t.deadlines.Schedule(c.Lease, now)
		if at, _ := t.deadlines.Deadline(id); c.Lease.Remaining > 0 && at.Sub(now) > seconds(c.Lease.Remaining) {
			// The lease has been renewed since the checkpoint was made. etcd
			// may forward a checkpoint after it has lost leadership.
			t.reset(id, func(int64, error) {})
		}
	}
}

func (t *leaseTracker) release(id lease.ID, err error) {
	replyToAll(t.awaitingRevoke[id], err)
	delete(t.awaitingRevoke, id)
}

// promote starts to track deadlines. The loop calls it when this member is the leader and has
// applied all entries of earlier terms.
//
// The new leader does not know when the leases were last renewed, so each lease restarts with the
// TTL that the replicated state records for it, plus one election timeout. That covers the
// promises of a previous leader; see confirmation. If that leader runs etcd, it may
// keep renewing leases for two election timeouts while it is partitioned or has not applied its own
// removal. If there can be a previous leader, the extension is therefore two election timeouts.
func (t *leaseTracker) promote() {
	now := time.Now()
	extend := t.options.Election
	t.oldLeaderUntil = time.Time{}
	view := t.member.View()
	if len(t.core.Voters()) > 1 || len(view.Members.RemovedIDs()) > 0 {
		extend *= 2
		t.oldLeaderUntil = now.Add(extend)
	}
	t.buildDeadlines(func(d *lease.Deadlines) { d.Promote(view.Leases, now, extend) }, view.Leases.Len())
}

// demote drops the deadlines and fails all waiting calls, because this member is no longer the
// leader.
func (t *leaseTracker) demote() { t.fail(ErrNotLeader) }

func (t *leaseTracker) fail(err error) {
	t.building = nil
	t.deadlines.Clear()
	t.confirmation.reset()
	t.revokes = nil
	clear(t.revoking)
	clear(t.checkpoints)
	for id := range t.awaitingRevoke {
		t.release(id, err)
	}
	for id := range t.resets {
		for _, respond := range t.takeResets(id) {
			respond(0, err)
		}
	}
	was := t.parked
	t.parked = nil
	for _, p := range was {
		p.fail(err)
	}
}

// tick fails the calls that have timed out, keeps the confirmation current, and scans for expired leases if a scan is due.
func (t *leaseTracker) tick() {
	was := t.parked
	t.parked = nil
	for _, p := range was {
		if t.now.Before(p.due) {
			t.parked = append(t.parked, p)
		} else {
			p.fail(ErrTimeoutApply)
		}
	}
	for id, waits := range t.awaitingRevoke {
		t.awaitingRevoke[id] = dropOverdue(waits, t.now, ErrTimeout)
		if len(t.awaitingRevoke[id]) == 0 {
			delete(t.awaitingRevoke, id)
		}
	}
	if t.ready() && t.deadlines.Len()+len(t.parked) > 0 {
		t.confirmation.refresh(t.now)
	}
	t.expire()
}
