package replica

import (
	"hash/maphash"
	"slices"
	"sync"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state"
)

const (
	maxPending      = 1 << 16 // proposals that have not completed
	maxCalls        = 1 << 16 // calls that wait for the loop's next round
	maxPeerMessages = 4096    // peer messages that wait for the loop's next round
)

// loopCall is a function that the loop runs in its next round.
type loopCall func(*loop)

// inbox is how all other goroutines pass work to the loop. It also tracks each local proposal from
// the moment it is queued until it completes.
//
// The inbox holds three things:
//
//   - roundInput: calls, peer messages, and reports from the appender, the applier and the transport.
//     Each round takes all of them (swapInput).
//   - proposals: entries that raft has not accepted yet, in arrival order. The loop takes them when
//     it is ready for another batch (takeProposals).
//   - pending: the waiter of each proposal that has not been claimed, by request ID.
//
// A proposal moves through these states:
//
//	queued     in proposals and in pending
//	   │       the loop passes it to raft; requeue undoes this if raft drops it
//	proposed   in pending only
//	   │       the applier reaches its entry
//	claimed    in neither; the applier completes the waiter
//
// A queued or proposed waiter can also be claimed by a timeout (expire), by cancellation (withdraw)
// or by shutdown (close). A proposed entry may still be applied after that. A queued one is dropped
// at the next tick, unless the loop has proposed it by then.
//
// The central invariant is that the goroutine that removes a waiter from pending, under mu, owns
// the waiter and must complete it exactly once. A caller whose withdraw fails therefore knows that
// an outcome is coming.
//
// No method waits for capacity. A proposal or call that exceeds a limit fails with
// ErrTooManyRequests. A peer message that exceeds a limit is dropped, and raft resends it. Reports
// are always accepted while the member runs, because the work in flight bounds their number.
// DESIGN.md lists the limits.
//
// All methods are safe for concurrent use, and mu guards the fields below it. The methods propose,
// reportWritten and reportApplied may run a loop round on the calling goroutine; see rounds.
type inbox struct {
	maxBytes int           // limits the fields bytes and received separately; a single item may exceed it
	wake     chan struct{} // wakes the loop's goroutine; capacity 1
	waiters  sync.Pool     // pool of *waiter
	buffers  buffers
	seed     maphash.Seed // for waiter.hash
	rounds   *rounds      // nil in tests that have no loop

	mu         sync.Mutex
	closedErr  error // returned for new requests; nil until the member stops
	proposals  []proposal
	pending    map[uint64]*waiter
	bytes      int   // total size of the proposals in pending
	earliest   int64 // no pending waiter is due before this
	received   int   // total size of the entries in roundInput.messages
	roundInput       // for the next round
}

// roundInput holds the loop's input since its last round, except for proposals.
type roundInput struct {
	calls           []loopCall
	messages        []*raftpb.Message // from peers
	unreachableIDs  []uint64          // members to which a message was lost, without duplicates
	snapshotResults []snapshotResult  // bounded by the number of snapshots in flight
	written         []writtenReport   // from the appender
	applied         []appliedReport   // from the applier
}

// writtenReport is the appender's report that a batch is in the WAL.
type writtenReport struct {
	appends   int
	responses []*raftpb.Message
}

// appliedReport is the applier's report that it has applied a batch and published the view.
type appliedReport struct {
	through   uint64 // index of the last applied entry
	begunTerm uint64 // newest term whose initial empty entry was in the batch, or 0
	changes   []*raftpb.ConfChange
	leases    []state.LeaseChange
	rejected  []revocation // revocations without a waiter that the state machine rejected
	responses []*raftpb.Message
	delayed   []delayedOutcome // outcomes to deliver after raft has processed this report
}

// urgent reports whether the loop must process the report immediately.
func (a *appliedReport) urgent() bool {
	return a.begunTerm != 0 || len(a.changes) > 0 || len(a.leases) > 0 || len(a.delayed) > 0
}

// delayedOutcome is an outcome that has not been delivered to its waiter yet.
type delayedOutcome struct {
	waiter  *waiter
	outcome outcome
}

func newInbox(maxBytes int) *inbox {
	in := &inbox{maxBytes: maxBytes, seed: maphash.MakeSeed(), wake: make(chan struct{}, 1), pending: map[uint64]*waiter{}}
	in.waiters.New = func() any { return &waiter{done: make(chan outcome, 1)} }
	return in
}

func (in *inbox) signal() {
	select {
	case in.wake <- struct{}{}:
	default:
	}
}

// runRound requests a loop round, and may run it on the calling goroutine. The caller must not hold
// a lock that the round takes. See rounds.run for the result.
func (in *inbox) runRound(by roundCaller) (apply bool) {
	return in.rounds != nil && in.rounds.run(by)
}

// propose registers the waiter w and queues the proposal for the next round.
func (in *inbox) propose(p proposal, w *waiter) error {
	w.hash = maphash.Bytes(in.seed, p.data)
	in.mu.Lock()
	switch {
	case in.closedErr != nil:
		in.mu.Unlock()
		return in.closedErr
	case len(in.pending) >= maxPending || in.bytes+len(p.data) > in.maxBytes && len(in.pending) > 0:
		in.mu.Unlock()
		return ErrTooManyRequests
	}
	if len(in.pending) == 0 {
		in.earliest = w.due
	}
	w.id = p.id
	w.bytes = len(p.data)
	w.orphaned = false
	in.pending[p.id] = w
	in.bytes += w.bytes
	in.proposals = append(in.proposals, p)
	first := len(in.proposals) == 1
	in.mu.Unlock()
	if first { // For later proposals, the first one has already requested a round.
		in.runRound(byProposer)
	}
	return nil
}

// queueCall queues a function for the loop's next round.
func (in *inbox) queueCall(c loopCall) error {
	in.mu.Lock()
	defer in.mu.Unlock()
	switch {
	case in.closedErr != nil:
		return in.closedErr
	case len(in.calls) >= maxCalls:
		return ErrTooManyRequests
	}
	in.calls = append(in.calls, c)
	in.signal()
	return nil
}

// deliver queues a peer's message. It drops the message if it is invalid or the queue is full.
func (in *inbox) deliver(m *raftpb.Message) {
	if !validMessage(m) {
		return
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	if len(in.messages) >= maxPeerMessages || in.closedErr != nil {
		return
	}
	bytes := entryBytes(m.GetEntries())
	if in.received > 0 && in.received+bytes > in.maxBytes {
		return
	}
	in.received += bytes
	in.messages = append(in.messages, m)
	in.signal()
}

// validMessage reports whether m is a message that a peer may send. Raft trusts its input, and
// would mistake a storage message from the network for a response from the local appender.
func validMessage(m *raftpb.Message) bool {
	switch m.GetType() {
	case raftpb.MsgHeartbeat, raftpb.MsgHeartbeatResp:
		n := len(m.GetContext())
		return m.GetFrom() != 0 && (n == 0 || n == readContextLength)
	case raftpb.MsgProp, raftpb.MsgReadIndex:
		return len(m.GetEntries()) > 0
	case raftpb.MsgApp, raftpb.MsgAppResp, raftpb.MsgVote, raftpb.MsgVoteResp, raftpb.MsgPreVote, raftpb.MsgPreVoteResp,
		raftpb.MsgSnap, raftpb.MsgReadIndexResp, raftpb.MsgTransferLeader, raftpb.MsgTimeoutNow:
		return m.GetFrom() != 0
	}
	return false
}

// snapshotSent queues the result of sending a snapshot. It has no limit, because raft would wait
// forever for a dropped result.
func (in *inbox) snapshotSent(result snapshotResult) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.closedErr == nil {
		in.snapshotResults = append(in.snapshotResults, result)
		in.signal()
	}
}

// unreachable records that a message to a member was lost.
func (in *inbox) unreachable(id uint64) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.closedErr == nil && !slices.Contains(in.unreachableIDs, id) {
		in.unreachableIDs = append(in.unreachableIDs, id)
		in.signal()
	}
}

// reportWritten queues the appender's report. If it returns true, the appender must call
// applier.applyWritten.
func (in *inbox) reportWritten(w writtenReport) (apply bool) {
	in.mu.Lock()
	in.written = append(in.written, w)
	in.mu.Unlock()
	return in.runRound(byAppender)
}

// reportApplied queues the applier's report. Unless the report is urgent, the loop sees it in its next
// round, at the next tick at the latest.
func (in *inbox) reportApplied(a appliedReport, urgent bool) {
	in.mu.Lock()
	in.applied = append(in.applied, a)
	in.mu.Unlock()
	if urgent {
		in.runRound(byApplier)
	}
}

// swapInput returns the queued input. It clears old and reuses its slices for the next round's.
func (in *inbox) swapInput(old roundInput) roundInput {
	clear(old.calls)
	clear(old.messages)
	clear(old.written)
	clear(old.applied)
	old = roundInput{old.calls[:0], old.messages[:0], old.unreachableIDs[:0], old.snapshotResults[:0], old.written[:0], old.applied[:0]}
	in.mu.Lock()
	defer in.mu.Unlock()
	fresh := in.roundInput
	in.roundInput = old
	in.received = 0
	return fresh
}

// hasProposals reports whether any proposals are queued.
func (in *inbox) hasProposals() bool {
	in.mu.Lock()
	defer in.mu.Unlock()
	return len(in.proposals) > 0
}

// takeProposals dequeues up to maxBytes of proposals, but at least one if any is queued. It clears
// old and reuses its memory.
func (in *inbox) takeProposals(old []proposal, maxBytes int) (fresh []proposal) {
	clear(old)
	in.mu.Lock()
	defer in.mu.Unlock()
	n := len(in.proposals)
	if in.bytes > maxBytes { // in.bytes also counts entries that are already proposed, so add up the queued ones.
		sum := 0
		n = 0
		for n < len(in.proposals) && (n == 0 || sum+len(in.proposals[n].data) <= maxBytes) {
			sum += len(in.proposals[n].data)
			n++
		}
	}
	fresh = in.proposals[:n]
	in.proposals = append(old[:0], in.proposals[n:]...)
	return fresh
}

// requeue returns proposals that raft did not accept to the front of the queue.
func (in *inbox) requeue(rejected []proposal) {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.proposals = append(append([]proposal(nil), rejected...), in.proposals...)
}

// entryKey identifies the proposal that an entry came from. The request ID alone does not; see IDs.
type entryKey struct {
	id   uint64
	data []byte
}

// claim removes the waiter for each keys[i] from the inbox and stores it in found[i], which stays
// nil if there is none. The caller must complete every waiter that it gets. The result is the
// number of waiters that remain.
func (in *inbox) claim(keys []entryKey, found []*waiter) (left int) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if len(in.pending) == 0 {
		return 0
	}
	for i, key := range keys {
		if w := in.pending[key.id]; w != nil && w.hash == maphash.Bytes(in.seed, key.data) {
			in.dropLocked(w)
			found[i] = w
		}
	}
	return len(in.pending)
}

// withdraw removes a waiter from the inbox. It returns false if another goroutine has already
// claimed the waiter.
func (in *inbox) withdraw(w *waiter) bool {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.pending[w.id] != w {
		return false
	}
	in.dropLocked(w)
	return true
}

func (in *inbox) dropLocked(w *waiter) {
	delete(in.pending, w.id)
	in.bytes -= w.bytes
}

// stopAccepting makes new requests fail with ErrStopped.
func (in *inbox) stopAccepting() {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.closedErr == nil {
		in.closedErr = ErrStopped
	}
}

// close rejects new requests and completes all waiters. It drops the queued calls, whose callers
// detect the shutdown in callLoop.
func (in *inbox) close() {
	in.stopAccepting()
	for _, result := range in.takeIncomplete() {
		result.waiter.complete(result.outcome)
	}
}

// takeIncomplete empties the inbox and returns the outcomes that the caller must deliver.
func (in *inbox) takeIncomplete() (left []delayedOutcome) {
	in.mu.Lock()
	defer in.mu.Unlock()
	for _, w := range in.pending {
		in.dropLocked(w)
		left = append(left, delayedOutcome{w, outcome{err: ErrStopped}})
	}
	in.proposals = nil
	for _, a := range in.applied {
		left = append(left, a.delayed...)
	}
	in.roundInput = roundInput{}
	return left
}

// orphanProposals marks the waiters of all proposals that raft has accepted as orphaned. The loop
// calls it when the term changes.
func (in *inbox) orphanProposals() {
	in.mu.Lock()
	defer in.mu.Unlock()
	for _, w := range in.pending {
		w.orphaned = true
	}
	for _, p := range in.proposals {
		if w := in.pending[p.id]; w != nil {
			w.orphaned = false
		}
	}
}

// expireOrphansBy shortens the deadlines of orphaned proposals to due. The loop calls it when the
// first entry of a new term has been applied. A proposal that is still pending then was not in the
// new leader's log. Unless it is still being forwarded, it is lost, and its client should not wait
// for the full timeout.
func (in *inbox) expireOrphansBy(due int64) {
	in.mu.Lock()
	defer in.mu.Unlock()
	for _, w := range in.pending {
		if w.orphaned {
			w.due = min(w.due, due)
			in.earliest = min(in.earliest, due)
		}
	}
}

// overdueWaiter is a waiter whose deadline has passed.
type overdueWaiter struct {
	waiter   *waiter
	proposed bool // raft has accepted the proposal; if false, it is never proposed
}

// expire claims and returns the waiters whose deadlines have passed. It also drops the queued
// proposals that no longer have a waiter.
func (in *inbox) expire(now int64, timeout time.Duration) []overdueWaiter {
	in.mu.Lock()
	defer in.mu.Unlock()
	var out []overdueWaiter
	if len(in.pending) > 0 && now >= in.earliest {
		in.earliest = now + int64(timeout)
		for _, w := range in.pending {
			if w.due > now {
				in.earliest = min(in.earliest, w.due)
				continue
			}
			in.dropLocked(w)
			out = append(out, overdueWaiter{waiter: w, proposed: true})
		}
	}
	if len(in.proposals) > 0 {
		in.dropAbandonedLocked(out)
	}
	return out
}

// dropAbandonedLocked drops the queued proposals whose callers have stopped waiting. If such a
// proposal were executed afterward, it could overwrite newer writes. For each dropped proposal
// whose waiter is in the late slice, it sets overdue.proposed to false.
func (in *inbox) dropAbandonedLocked(late []overdueWaiter) {
	byID := make(map[uint64]int, len(late))
	for i, o := range late {
		byID[o.waiter.id] = i
	}
	kept := in.proposals[:0]
	for _, p := range in.proposals {
		if in.pending[p.id] != nil {
			kept = append(kept, p)
		} else if i, ok := byID[p.id]; ok {
			late[i].proposed = false
		}
	}
	clear(in.proposals[len(kept):])
	in.proposals = kept
}
