package replica

import (
	"sync/atomic"

	"go.etcd.io/raft/v3/raftpb"
)

// rounds decides which goroutine owns the loop and runs its next round.
//
// Usually the loop's own goroutine runs the rounds. But under light load, waking that goroutine
// costs several times as much as the round itself. So a goroutine that brings work (a proposer, the
// appender or the applier) runs the round itself if the loop is free. rounds is the non-blocking
// lock that makes this safe. It has three states:
//
//	roundsFree     No goroutine owns the loop. tryAcquire succeeds and moves
//	               to roundsTaken.
//	roundsTaken    A goroutine owns the loop. tryAcquire fails and moves to
//	               roundsWanted. release moves to roundsFree.
//	roundsWanted   A goroutine owns the loop, and work has arrived that it may
//	               not have seen. tryAcquire fails. release moves to roundsFree
//	               and wakes the loop's goroutine.
//
// Invariants:
//
//   - At most one goroutine owns the loop. The atomic operations on state order each owner's
//     accesses before those of the next owner.
//   - No work is left behind. A goroutine adds its work to the inbox before it calls tryAcquire.
//     Either it gets the loop, or the owner's release wakes the loop's goroutine for another round.
//   - A borrowing goroutine runs at most one round and never waits for the loop. Ticks, and any
//     further rounds, run on the loop's goroutine.
//   - Once failed is set, no round runs. The loop's goroutine is woken and returns the error.
//
// The loop's goroutine owns the loop from newRounds until run has started, and again from shutdown
// on. Peer messages and calls always wake that goroutine instead of borrowing the loop, because
// their senders may hold locks.
type rounds struct {
	loop  *loop
	state atomic.Uint32

	// Only the goroutine that owns the loop, between tryAcquire and release, may access the fields
	// below.
	failed      error // the error of a failed round
	applyInline bool  // the goroutine that runs this round will apply its committed entries
	hasEntries  bool  // this round has queued entries for that goroutine to apply
}

// roundCaller identifies the kind of goroutine that borrows the loop.
type roundCaller int

const (
	byProposer roundCaller = iota // has queued a proposal
	byApplier                     // has applied entries
	byAppender                    // has written to the WAL
)

const (
	roundsFree   uint32 = iota
	roundsTaken         // a goroutine owns the loop
	roundsWanted        // a goroutine owns the loop, and another round is needed
)

// newRounds returns the rounds for a loop that has not started. The loop's goroutine is the initial
// owner.
func newRounds(l *loop) *rounds {
	r := &rounds{loop: l}
	r.state.Store(roundsTaken)
	return r
}

// tryAcquire tries to take ownership of the loop. If it returns true, the caller must call release.
// If it returns false, the loop's goroutine runs another round after the current owner's release.
func (r *rounds) tryAcquire() bool {
	for {
		switch r.state.Load() {
		case roundsFree:
			if r.state.CompareAndSwap(roundsFree, roundsTaken) {
				return true
			}
		case roundsTaken:
			if r.state.CompareAndSwap(roundsTaken, roundsWanted) {
				return false
			}
		default:
			return false
		}
	}
}

// release gives up ownership of the loop, and wakes the loop's goroutine if another round is
// needed.
func (r *rounds) release() {
	if !r.state.CompareAndSwap(roundsTaken, roundsFree) {
		r.state.Store(roundsFree)
		r.loop.r.inbox.signal()
	}
}

// run ensures that a round runs soon, on the calling goroutine if possible. Under load, a proposer
// wakes the loop's goroutine instead, so that more proposals accumulate into one batch.
//
// If run returns true, the caller must call applier.applyWritten. It returns true only to the
// appender.
func (r *rounds) run(by roundCaller) (apply bool) {
	if !r.tryAcquire() {
		return false
	}
	defer r.release()
	if by == byProposer && r.loop.busy || r.failed != nil {
		r.loop.r.inbox.signal()
		return false
	}
	r.applyInline = by == byAppender && r.loop.r.singleMember.Load()
	r.hasEntries = false
	r.failed = catchRegression(r.loop.round)
	if r.failed != nil {
		r.loop.r.inbox.signal()
	}
	r.applyInline = false
	return r.hasEntries
}

// apply queues committed entries for the applier. If the appender is running this round on a
// single-member cluster, the applier is not woken, and the appender applies the entries itself.
// With more members, that would delay the WAL writes that the others are waiting for.
func (r *rounds) apply(entries *raftpb.Message) {
	queue := r.loop.r.applier.queue
	if r.applyInline {
		r.hasEntries = true
		queue.putWithoutWake(applyTask{message: entries})
		return
	}
	queue.put(applyTask{message: entries})
}
