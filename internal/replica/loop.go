package replica

import (
	"context"
	"fmt"
	"math"
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
)

// maxBatchBytes limits the size of one batch of proposals. A larger batch would occupy the disk
// long enough to delay every caller.
const maxBatchBytes = 8 << 20

// raftState is the only state that the loop's components share. Each receives its other
// dependencies explicitly.
type raftState struct {
	core *Core
	now  time.Time // time of the current round, for deadlines
	// current term if this member is the leader and has applied an entry of that term; otherwise 0
	servingTerm uint64
}

// loop drives raft. It feeds ticks, peer messages and proposals into Core, and routes Core's output
// to the transport, the appender and the applier. It never waits for a write or for the network, so
// a slow disk does not delay heartbeats.
//
// The loop works in rounds. Each round takes everything that has arrived in the inbox and does the
// following:
//
//  1. Pass peer messages and the transport's reports to raft.
//  2. Process the appender's and the applier's reports.
//  3. Retry held proposals from other members, and run the queued calls.
//  4. Start a ReadIndex round if reads are waiting.
//  5. Dispatch raft's output.
//  6. Propose the queued proposals as one batch, unless it is better to hold them (see propose).
//  7. Complete the calls whose index has been applied, and dispatch again.
//
// Once per heartbeat interval, tick runs before the round. It advances raft's clock and enforces
// all deadlines, so requests need no timers of their own.
//
// A member that wins an election is not immediately ready to lead, because it may not have applied
// everything that earlier leaders committed. The loop sets servingTerm when the applier reports the
// empty entry that starts the term. Linearizable reads and lease operations wait until then.
//
// One goroutine at a time owns the loop, including Core and the components (reads, leases, health
// and so on). The owner is usually the goroutine that calls run, but others can borrow the loop for
// a round; see rounds. The fields therefore need no lock. Other goroutines may use only the atomic
// fields, the fields that never change, and component fields that have their own synchronization.
//
// The applier does not wake the loop after every batch. When something depends on the applied
// index, the loop sets the waits flag and then checks that index again. The applier stores the
// index before it checks the flag, so no wakeup is lost.
//
// If a round fails, no further round runs. The error is returned by run, which first fails all
// waiting calls with ErrStopped.
type loop struct {
	raftState
	r    *Replica
	done chan struct{} // closed to stop the loop

	started       time.Time
	clock         atomic.Int64    // monotonic nanoseconds from started to the last tick; any goroutine may read it
	waits         atomic.Bool     // the loop wants a round after each applied batch; read by the applier
	input         roundInput      // input of the current round; reused
	proposals     []proposal      // input of the current round; reused
	entries       []*raftpb.Entry // entries to propose; reused
	appending     int             // appends with entries that the appender has not finished
	holdEnded     bool            // a tick has passed since the last round; see propose
	lastToApply   uint64          // index of the last entry that was given to the applier
	awaitsApply   bool            // proposals are held until lastToApply is applied
	busy          bool            // the last batch had more than one proposal
	soleElection  soleElection
	reads         reads
	leases        *leaseTracker
	ownProposals  ownProposals
	compactor     *compactor // nil if auto-compaction is disabled
	transfer      leadershipTransfer
	snapshots     snapshots
	health        *healthMonitor
	forwarded     forwardedProposals
	leaderFailure leaderFailure
	compacted     uint64 // entries up to this index have been dropped from memory
}

// soleElection is the election that a member starts without waiting for a timeout if it is the only
// voter.
type soleElection struct {
	after   uint64 // index that must be applied first
	started bool
}

func newLoop(r *Replica, core *Core) *loop {
	l := &loop{
		raftState: raftState{core: core}, r: r, done: make(chan struct{}),
		soleElection: soleElection{after: core.commit}, started: time.Now(),
	}
	shared, o := &l.raftState, &r.options
	l.reads = reads{
		raftState: shared, ids: r.ids, sendToPeers: l.sendToPeers,
		logger: r.logger, metrics: r.metrics, timeout: o.requestTimeout(),
	}
	l.ownProposals = ownProposals{start: r.startOwn, free: r.inbox.freeWaiter}
	l.leases = newLeaseTracker(shared, r, l.ownProposals.send)
	l.snapshots = snapshots{
		raftState: shared, log: r.deps.WAL, maxBytes: o.SendingBytes, export: r.queueExport, logger: r.logger,
		out: map[uint64]*outgoingSnapshot{}, backoffUntil: map[uint64]time.Time{},
	}
	l.health = newHealthMonitor(shared, &r.environment)
	l.forwarded = forwardedProposals{raftState: shared, holdFor: 2 * o.Election}
	l.leaderFailure = leaderFailure{raftState: shared, options: o, logger: r.logger}
	l.waits.Store(true)
	l.setTime(time.Now())
	l.compactor = newCompactor(r.options.Retention, l.now)
	return l
}

func (l *loop) stop() {
	l.r.inbox.stopAccepting()
	select {
	case <-l.done:
	default:
		close(l.done)
	}
}

func (l *loop) abort() { l.stop() }

func (l *loop) setTime(now time.Time) {
	l.now = now
	l.clock.Store(int64(now.Sub(l.started)))
}

// run runs the loop until stop is called or a round fails.
func (l *loop) run() error {
	ticks := time.NewTicker(l.r.options.Heartbeat)
	defer ticks.Stop()
	rounds := l.r.inbox.rounds
	owned := true // This goroutine owns the loop at the start, and acquires it again before it returns.
	defer func() {
		for !owned && !rounds.tryAcquire() {
			<-l.r.inbox.wake
		}
		l.failWaiting()
		l.leases.builders.Wait()
	}()
	l.electIfSoleVoter()
	rounds.failed = l.dispatch()
	for ticked := false; rounds.failed == nil; {
		rounds.release()
		// If tryAcquire fails, the owner wakes this goroutine when it releases the loop.
		for owned = false; !owned; owned = rounds.tryAcquire() {
			select {
			case <-l.done:
				return nil
			case <-ticks.C:
				ticked = true
			case <-l.r.inbox.wake:
			}
		}
		if ticked {
			l.setTime(time.Now())
			l.health.detectPause()
			l.tick()
			ticked = false
		}
		if rounds.failed == nil {
			rounds.failed = l.round()
		}
	}
	return rounds.failed
}

// round processes everything that has arrived since the last round.
func (l *loop) round() error {
	l.input = l.r.inbox.swapInput(l.input)
	l.leases.takeDeadlines()
	for _, m := range l.input.messages {
		if err := l.receive(m); err != nil {
			return err
		}
	}
	for _, id := range l.input.unreachableIDs {
		l.core.Unreachable(id)
	}
	for _, result := range l.input.snapshotResults {
		l.snapshots.sent(result.to, result.ok)
	}
	for _, w := range l.input.written {
		l.appending -= w.appends
		if err := l.deliver(w.responses); err != nil {
			return err
		}
	}
	for i := range l.input.applied {
		if err := l.handleApplied(&l.input.applied[i]); err != nil {
			return err
		}
	}
	l.forwarded.retry()
	if len(l.input.calls) > 0 {
		l.now = time.Now()
		l.health.detectPause()
		for _, c := range l.input.calls {
			c(l)
		}
	}
	l.reads.begin()
	if err := l.dispatch(); err != nil { // This must precede propose, which reads lastToApply.
		return err
	}
	l.propose()
	callsWait := len(l.reads.awaitingApply) > 0 || len(l.leases.parked) > 0 || len(l.ownProposals.pending) > 0
	l.waits.Store(l.awaitsApply || l.servingTerm == 0 || callsWait || l.hasApplyBacklog())
	if l.waits.Load() {
		l.releaseApplied()
		if l.awaitsApply {
			l.propose()
		}
	}
	l.holdEnded = false
	return l.dispatch()
}

// hasApplyBacklog reports whether raft has committed entries that it hands out only after the
// applier has reported progress. During an append, the appender's report causes a round anyway. A report
// that arrives just as a backlog begins waits for the next round, at most until the next tick.
func (l *loop) hasApplyBacklog() bool { return l.lastToApply < l.core.commit && l.appending == 0 }

// receive processes a message from another member.
func (l *loop) receive(m *raftpb.Message) error {
	if m.GetType() == raftpb.MsgProp {
		l.forwarded.step(m)
		return nil
	}
	if m.GetType() == raftpb.MsgReadIndex && l.core.Leading() {
		if _, direct := l.core.DirectReadIndex(m); !direct {
			l.reads.joinRemote(m)
			return nil
		}
	}
	l.health.peers.receive(m)
	if l.health.peers.ignores(m) {
		return nil
	}
	if err := l.core.Step(m); err != nil {
		l.r.logger.Debug("raft rejected a message", "type", m.GetType().String(), "from", member.ID(m.GetFrom()).String(), "error", err)
	}
	// Dispatch now, because handleApplied must know whether raft accepted the snapshot.
	if m.GetType() == raftpb.MsgSnap {
		return l.dispatch()
	}
	return nil
}

// releaseApplied completes the calls that wait for an index that is now applied.
func (l *loop) releaseApplied() {
	applied := l.r.applied.Load()
	l.reads.release(applied)
	l.leases.retryParked(applied)
	l.ownProposals.runCallbacks()
}

// tick runs once per heartbeat interval. It advances raft's clock and enforces deadlines.
func (l *loop) tick() {
	l.health.tick(l.applierProgress())
	l.holdEnded = l.health.wal.condition.Hung == 0 // with a hung disk, proposals would pile up in raft
	for _, o := range l.r.inbox.expire(l.clock.Load(), l.r.options.requestTimeout()) {
		err := context.DeadlineExceeded // never proposed, because there was no leader
		switch {
		case o.waiter.orphaned:
			err = ErrTimeoutLeaderFailed
		case o.proposed || l.core.leader != 0: // A hung disk can also keep a proposal queued.
			err = l.r.timeoutError(l.started.Add(time.Duration(o.waiter.due) - l.r.options.requestTimeout()))
		}
		l.r.metrics.failed.Inc()
		o.waiter.complete(outcome{err: err})
	}
	l.ownProposals.runCallbacks() // before the components below send new proposals
	l.reads.tick()
	l.leases.tick()
	l.compactKeys()
	l.transfer.tick(l.now)
	l.snapshots.tick()
	l.leaderFailure.tick()
	l.electIfSoleVoter()
}

// deliver passes responses from the appender or the applier to raft.
func (l *loop) deliver(responses []*raftpb.Message) error {
	for _, m := range responses {
		if err := l.core.Step(m); err != nil {
			return fmt.Errorf("deliver: %w", err)
		}
	}
	return nil
}

// handleApplied processes the applier's report about one batch.
func (l *loop) handleApplied(a *appliedReport) error {
	if a.through <= l.core.snapshotIndex {
		a.changes = nil // raft already has the membership of a newer snapshot, which the applier has yet to install
	}
	for _, change := range a.changes {
		l.r.singleMember.Store(false) // must be cleared before raft knows of another member
		l.core.Change(change)
	}
	if len(a.changes) > 0 {
		l.leaderFailure.checkRemoved(l.r.view.Load().Members)
	}
	if err := l.deliver(a.responses); err != nil {
		return err
	}
	if a.begunTerm != 0 && l.core.Leading() && a.begunTerm == l.core.term && l.servingTerm != a.begunTerm {
		l.servingTerm = a.begunTerm
		l.leases.promote()
	}
	if a.begunTerm != 0 && a.begunTerm == l.core.term {
		l.r.inbox.expireOrphansBy(l.clock.Load() + int64(l.r.options.Election/2+2*l.health.wal.high))
	}
	if len(a.leases) > 0 {
		l.leases.leasesChanged(a.leases)
	}
	l.leases.revocationsRejected(a.rejected)
	if l.servingTerm != 0 && l.core.SingleMemberAt(l.r.applied.Load()) {
		l.r.singleMember.Store(true)
	}
	for _, late := range a.delayed {
		late.waiter.complete(late.outcome)
	}
	a.delayed = nil
	l.electIfSoleVoter()
	l.releaseApplied()
	return l.compactLog()
}

// electIfSoleVoter starts an election immediately if this member is the only voter.
func (l *loop) electIfSoleVoter() {
	if l.soleElection.started || !l.core.SoleVoter() || l.core.applied < l.soleElection.after {
		return
	}
	l.soleElection.started = true
	if l.core.leader == 0 {
		if err := l.core.Campaign(); err != nil {
			l.r.logger.Warn("failed to start an election", "error", err)
		}
	}
}

// dispatch routes raft's output to the transport, the appender, the applier and the waiting reads.
func (l *loop) dispatch() error {
	for {
		w, ok := l.core.Work()
		if !ok {
			return nil
		}
		if w.LeadershipChanged {
			l.leadershipChanged()
		}
		l.sendToPeers(l.snapshots.extract(w.Send))
		l.r.commit.Store(l.core.commit)
		if w.Append != nil {
			l.sendToAppender(w.Append)
		}
		if w.Apply != nil {
			l.r.metrics.committed.Set(float64(l.core.commit))
			entries := w.Apply.GetEntries()
			l.lastToApply = entries[len(entries)-1].GetIndex()
			l.snapshots.entriesCommitted(entries)
			if l.hasApplyBacklog() {
				l.waits.Store(true) // The applier may finish before this round does.
			}
			l.r.inbox.rounds.apply(w.Apply)
		}
		for _, read := range w.Reads {
			l.handleReadState(read)
		}
	}
}

// handleReadState passes raft's response to a ReadIndex request to the component that made it.
func (l *loop) handleReadState(s raft.ReadState) {
	sent, ok := l.leases.confirmation.take(s.RequestCtx)
	if !ok {
		l.reads.handleReadState(s, l.r.applied.Load())
		return
	}
	l.now = time.Now()
	l.health.detectPause()
	l.leases.confirmation.acknowledged(sent, l.now, l.health.resumed)
	l.leases.retryParked(math.MaxUint64)
}

func (l *loop) sendToPeers(messages []*raftpb.Message) {
	messages = l.health.candidacy.filter(&l.raftState, &l.r.options, l.health.silence(messages))
	for _, m := range messages {
		l.health.peers.attach(m)
	}
	l.r.send(messages)
}

// sendToAppender queues a MsgStorageAppend for the appender. A message with only a hard state,
// on which no response depends, does not wake the appender. It is written with the next batch.
func (l *loop) sendToAppender(m *raftpb.Message) {
	if len(m.GetEntries()) > 0 {
		l.appending++
		l.health.commits.appended(m.GetEntries())
	} else if len(m.GetResponses()) == 0 && m.GetSnapshot() == nil {
		l.r.appender.queue.putWithoutWake(walJob{message: m})
		return
	}
	l.r.appender.queue.put(walJob{message: m})
}

// failWaiting fails all waiting calls with ErrStopped.
func (l *loop) failWaiting() {
	l.r.singleMember.Store(false)
	l.reads.fail(ErrStopped)
	l.leases.fail(ErrStopped)
	l.transfer.fail(ErrStopped)
	for _, a := range l.input.applied { // These are left over if a round failed.
		for _, late := range a.delayed {
			late.waiter.complete(outcome{err: ErrStopped})
		}
	}
}
