package replica

import (
	"context"
	"log/slog"
	"math"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
)

const (
	expiryInterval  = 500 * time.Millisecond
	backlogInterval = 50 * time.Millisecond // time until the next scan after a full batch
	expiryBatch     = 500                   // maximum leases revoked in one scan
)

// Renew restarts a lease's TTL and returns for how many seconds the lease is guaranteed to last. That
// is normally its TTL; see confirmation. Only the leader can renew leases.
//
// If the lease has expired but is not yet revoked, Renew waits for the revocation and returns
// lease.ErrNotFound, as for an unknown lease. If the revocation does not happen in time, for
// example because an alarm blocks it, Renew returns ErrTimeout.
func (r *Replica) Renew(ctx context.Context, id lease.ID) (ttl int64, err error) {
	return callLoop(ctx, r, func(l *loop, reply reply[int64]) { l.renewals.renew(id, reply) })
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
		return rounds.loop.renewals.renewFirst(ids, ttls), nil
	}
	return callLoop(ctx, r, func(l *loop, reply reply[int]) { reply(l.renewals.renewFirst(ids, ttls), nil) })
}

// Remaining returns the time until a lease expires. It is negative for a lease that has expired but
// is not yet revoked. Only the leader knows the deadlines.
func (r *Replica) Remaining(ctx context.Context, id lease.ID) (time.Duration, error) {
	return callLoop(ctx, r, func(l *loop, reply reply[time.Duration]) { l.renewals.remaining(id, reply) })
}

// renewals tracks lease deadlines on the leader. It extends them when clients renew, and proposes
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
//   - ending, if it renews an expired lease, until the lease is revoked. It then fails with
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
type renewals struct {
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
	checkpoints    map[lease.ID]uint64           // index of each lease's latest checkpoint, at least until it is applied
	deadlines      lease.Deadlines               // empty unless this member is the leader
	building       *deadlineBuild                // nil unless a new leader's deadlines are being built
	builders       sync.WaitGroup                // goroutines that build deadlines; the loop waits for them on exit
	maxInline      int                           // deadlines for up to this many leases are built inline
	oldLeaderUntil time.Time                     // the previous leader may renew leases until this time
	nextScan       time.Time                     // when to scan for expired leases next
	revokes        []revocation                  // revocations that are not yet proposed
	revoking       map[lease.ID]uint64           // request ID of the newest revocation of each expired lease
	ending         map[lease.ID][]waiting[int64] // renewals of leases that have expired
	resets         map[lease.ID][]reply[int64]   // renewals that wait for a checkpoint to be cleared
	parked         []parked
}

// leaseMember is the part of Replica that renewals uses.
type leaseMember interface {
	View() *state.View
	overloaded(*state.Request) bool
	ownEntry(*state.Request) (proposal, error)
	wakeLoop()
}

// revocation is a log entry that revokes an expired lease.
type revocation struct {
	id    lease.ID
	entry uint64 // request ID
	data  []byte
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

// parked is a call that is retried once index has been applied. All parked calls are also retried
// when the tracker becomes ready or the leader is confirmed, so those that wait only for that have
// the index math.MaxUint64.
type parked struct {
	index uint64
	*leaseCall
}

func newRenewals(s *raftState, r *Replica, propose func(*state.Request, func(error))) *renewals {
	o := &r.options
	return &renewals{
		raftState: s, options: o, member: r, propose: propose, logger: r.logger, metrics: r.metrics,
		allowCheckpoints: r.deps.AllowCheckpoints, checkpoints: map[lease.ID]uint64{},
		confirmation: confirmation{core: s.core, ids: r.ids, election: o.Election},
		maxInline:    maxInlineLeases, deadlines: lease.Deadlines{Retry: o.requestTimeout(), Checkpoints: o.LeaseCheckpoints},
		revoking: map[lease.ID]uint64{}, ending: map[lease.ID][]waiting[int64]{}, resets: map[lease.ID][]reply[int64]{},
	}
}

// renewFirst renews leases in order until one cannot be renewed immediately. It returns the number
// renewed.
func (rn *renewals) renewFirst(ids []lease.ID, ttls []int64) int {
	for i, id := range ids {
		var ok bool
		ttls[i], ok = rn.renewAtOnce(id)
		if !ok {
			return i
		}
	}
	return len(ids)
}

// renewAtOnce renews a lease if that is possible without waiting.
func (rn *renewals) renewAtOnce(id lease.ID) (ttl int64, ok bool) {
	if !rn.core.Leading() || !rn.ready() {
		return 0, false
	}
	view := rn.member.View()
	found, known := view.Leases.Lease(id)
	checkpointed := found.Remaining > 0 || rn.checkpoints[id] > view.Applied
	if !known || checkpointed || rn.expired(id) {
		return 0, false
	}
	ttl = rn.confirmation.promise(rn.now, found.TTL)
	if ttl == 0 {
		return 0, false
	}
	rn.extend(found)
	rn.metrics.renewed.Inc()
	return ttl, true
}

// expired reports whether a lease has passed its deadline.
func (rn *renewals) expired(id lease.ID) bool {
	at, ok := rn.deadlines.Deadline(id)
	return ok && !at.After(rn.now)
}

// extend sets a lease's deadline to one TTL from now, or from oldLeaderUntil if that is later.
func (rn *renewals) extend(found lease.Lease) {
	from := rn.now
	if from.Before(rn.oldLeaderUntil) {
		from = rn.oldLeaderUntil
	}
	rn.deadlines.Set(found.ID, from.Add(seconds(found.TTL)))
}

// start runs a call immediately, or parks it until the tracker is ready.
func (rn *renewals) start(run func(*leaseCall), fail func(error)) {
	rn.resume(&leaseCall{rn.core.commit, rn.now, rn.now.Add(rn.options.requestTimeout()), run, fail})
}

func (rn *renewals) resume(c *leaseCall) {
	rn.now = time.Now() // The process may have been paused while the call was parked.
	switch {
	case !rn.core.Leading():
		c.fail(ErrNotLeader)
	case !rn.ready():
		rn.parked = append(rn.parked, parked{math.MaxUint64, c})
	default:
		c.run(c)
	}
}

// awaitConfirmation parks the call until a quorum has confirmed this leader again.
func (rn *renewals) awaitConfirmation(c *leaseCall) {
	rn.parked = append(rn.parked, parked{math.MaxUint64, c})
	rn.confirmation.request(rn.now)
}

// failUnknown handles a call whose lease is not in the view. Clients give up a lease that is not
// found, so the call fails only if the view is known to be up to date, as for a linearizable read.
func (rn *renewals) failUnknown(c *leaseCall, view *state.View) {
	switch {
	case view.Applied < c.commit:
		rn.parked = append(rn.parked, parked{c.commit, c})
	case !rn.confirmation.since(c.began):
		rn.awaitConfirmation(c)
	default:
		c.fail(lease.ErrNotFound)
	}
}

// renew renews a lease. It waits for the applier only if the lease is unknown or has a checkpoint.
// Otherwise every renewal would wait on a leader with a slow disk, whose applied index is always
// behind its commit index.
func (rn *renewals) renew(id lease.ID, respond reply[int64]) {
	rn.start(func(c *leaseCall) {
		view := rn.member.View()
		found, known := view.Leases.Lease(id)
		switch {
		case !known:
			rn.failUnknown(c, view)
			return
		case rn.expired(id):
			rn.ending[id] = append(rn.ending[id], waiting[int64]{respond, c.due})
			return
		}
		rn.extend(found) // The lease must not expire while the response waits.
		switch ttl := rn.confirmation.promise(rn.now, found.TTL); {
		case rn.checkpoints[id] > view.Applied:
			rn.parked = append(rn.parked, parked{rn.checkpoints[id], c})
		case found.Remaining > 0: // The checkpoint may date from before checkpoints were disabled.
			rn.reset(id, respond)
		case ttl == 0:
			rn.awaitConfirmation(c)
		default:
			rn.metrics.renewed.Inc()
			respond(ttl, nil)
		}
	}, func(err error) { respond(0, err) })
}

func (rn *renewals) remaining(id lease.ID, respond reply[time.Duration]) {
	rn.start(func(c *leaseCall) {
		view := rn.member.View()
		found, known := view.Leases.Lease(id)
		at, tracked := rn.deadlines.Deadline(id)
		switch {
		case !known:
			rn.failUnknown(c, view)
		case view.Applied < c.commit:
			rn.parked = append(rn.parked, parked{c.commit, c})
		case !rn.confirmation.current(rn.now):
			rn.awaitConfirmation(c)
		case tracked:
			respond(at.Sub(rn.now), nil)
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
func (rn *renewals) retryParked(index uint64) {
	was := rn.parked
	rn.parked = nil
	for _, p := range was {
		if p.index <= index {
			rn.resume(p.leaseCall)
		} else {
			rn.parked = append(rn.parked, p)
		}
	}
}

// leasesChanged updates the deadlines after entries have changed leases.
func (rn *renewals) leasesChanged(changes []state.LeaseChange) {
	if rn.building != nil {
		rn.building.missed = append(rn.building.missed, changes...)
		return
	}
	now := time.Now()
	for _, c := range changes {
		id := c.Lease.ID
		if c.Ended {
			rn.deadlines.Remove(id)
			if rn.revoking[id] != 0 {
				delete(rn.revoking, id)
				rn.metrics.expired.Inc()
			}
			rn.release(id, lease.ErrNotFound)
			continue
		}
		if rn.servingTerm == 0 {
			continue
		}
		rn.deadlines.SetNew(id, now.Add(seconds(c.Lease.Left())))
		rn.deadlines.Schedule(c.Lease, now)
		if at, _ := rn.deadlines.Deadline(id); c.Lease.Remaining > 0 && at.Sub(now) > seconds(c.Lease.Remaining) {
			// The lease has been renewed since the checkpoint was made. etcd and older versions of kvd
			// may forward a checkpoint after they have lost leadership.
			rn.reset(id, func(int64, error) {})
		}
	}
}

// revocationsRejected schedules a retry for the revocations that the state machine rejected. That
// happens if an alarm forbids them, or if authentication was enabled after they were proposed.
func (rn *renewals) revocationsRejected(ends []revocation) {
	for _, one := range ends {
		if rn.revoking[one.id] == one.entry {
			rn.deadlines.Rejected(one.id, rn.now)
		}
	}
}

func (rn *renewals) release(id lease.ID, err error) {
	replyToAll(rn.ending[id], err)
	delete(rn.ending, id)
}

// promote starts to track deadlines. The loop calls it when this member is the leader and has
// applied all entries of earlier terms.
//
// The new leader does not know when the leases were last renewed, so each lease restarts with the
// TTL that the replicated state records for it, plus one election timeout. That covers the
// promises of a previous leader; see confirmation. If that leader runs etcd or an older kvd, it may
// keep renewing leases for two election timeouts while it is partitioned or has not applied its own
// removal. If there can be a previous leader, the extension is therefore two election timeouts.
func (rn *renewals) promote() {
	now := time.Now()
	extend := rn.options.Election
	rn.oldLeaderUntil = time.Time{}
	view := rn.member.View()
	if len(rn.core.Voters()) > 1 || len(view.Members.RemovedIDs()) > 0 {
		extend *= 2
		rn.oldLeaderUntil = now.Add(extend)
	}
	rn.buildDeadlines(func(d *lease.Deadlines) { d.Promote(view.Leases, now, extend) }, view.Leases.Len())
}

// demote drops the deadlines and fails all waiting calls, because this member is no longer the
// leader.
func (rn *renewals) demote() { rn.fail(ErrNotLeader) }

func (rn *renewals) fail(err error) {
	rn.building = nil
	rn.deadlines.Clear()
	rn.confirmation.reset()
	rn.revokes = nil
	clear(rn.revoking)
	clear(rn.checkpoints)
	for id := range rn.ending {
		rn.release(id, err)
	}
	for id := range rn.resets {
		for _, respond := range rn.takeResets(id) {
			respond(0, err)
		}
	}
	was := rn.parked
	rn.parked = nil
	for _, p := range was {
		p.fail(err)
	}
}

// tick fails the calls that have timed out, keeps the confirmation current, and scans for expired leases if a scan is due.
func (rn *renewals) tick() {
	was := rn.parked
	rn.parked = nil
	for _, p := range was {
		if rn.now.Before(p.due) {
			rn.parked = append(rn.parked, p)
		} else {
			p.fail(ErrTimeoutApply)
		}
	}
	for id, waits := range rn.ending {
		rn.ending[id] = dropOverdue(waits, rn.now, ErrTimeout)
		if len(rn.ending[id]) == 0 {
			delete(rn.ending, id)
		}
	}
	if rn.ready() && rn.deadlines.Len()+len(rn.parked) > 0 {
		rn.confirmation.refresh(rn.now)
	}
	rn.expire()
}

// expire scans for leases that have expired or need a checkpoint, if a scan is due. It needs no
// confirmation, because a deposed leader's entries cannot be committed once its successor serves.
func (rn *renewals) expire() {
	if !rn.ready() || rn.now.Before(rn.nextScan) {
		return
	}
	rn.nextScan = rn.now.Add(expiryInterval)
	if !rn.member.overloaded(&state.Request{LeaseRevoke: &pb.LeaseRevokeRequest{}}) {
		rn.revoke()
	}
	if !rn.member.overloaded(nil) && rn.allowCheckpoints(rn.member.View().Members) {
		rn.checkpoint()
	}
}

// revoke prepares the entries that revoke expired leases.
func (rn *renewals) revoke() {
	expired := rn.deadlines.Expired(rn.now, expiryBatch)
	if len(expired) == expiryBatch {
		rn.nextScan = rn.now.Add(backlogInterval)
	}
	for _, id := range expired {
		p, err := rn.member.ownEntry(&state.Request{LeaseRevoke: &pb.LeaseRevokeRequest{ID: int64(id)}})
		if err != nil {
			rn.logger.Error("failed to revoke an expired lease", "lease", int64(id), "error", err)
			continue
		}
		rn.revoking[id] = p.id
		rn.revokes = append(rn.revokes, revocation{id, p.id, p.data})
	}
}

// takeRevokes returns the revocations to propose. It returns none if this member is not the leader,
// because raft would forward them to the new leader, which may have renewed the leases.
func (rn *renewals) takeRevokes() []revocation {
	taken := rn.revokes
	rn.revokes = nil
	if rn.servingTerm == 0 || !rn.core.Leading() {
		return nil
	}
	// Skip leases that no longer exist. A grant in the same batch could reuse the ID.
	leases := rn.member.View().Leases
	return slices.DeleteFunc(taken, func(one revocation) bool {
		_, there := leases.Lease(one.id)
		_, runs := rn.deadlines.Deadline(one.id)
		return !there || !runs
	})
}

// revocationsProposed records that raft has accepted the revocations. Those that it has not
// accepted are proposed again after the request timeout.
func (rn *renewals) revocationsProposed(taken []revocation) {
	for _, one := range taken {
		rn.deadlines.Proposed(one.id)
	}
}
