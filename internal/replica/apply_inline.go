package replica

import (
	"go.etcd.io/raft/v3/raftpb"
)

// lockMachine locks machineMu. It returns false if the appender's goroutine has failed to apply an
// entry, in which case the state machine must not be used.
func (a *applier) lockMachine() bool {
	a.machineMu.Lock()
	return a.failed == nil
}

// applyWritten applies the queued entries on the appender's goroutine, which is cheaper than waking
// the applier's. It must not block, because the flusher may be waiting for the appender. So it
// leaves the work to the applier's goroutine if the state machine is in use, the flusher is full,
// or a task could block.
func (a *applier) applyWritten() {
	if !a.machineMu.TryLock() {
		a.queue.signal()
		return
	}
	defer a.machineMu.Unlock()
	taken := false
	if a.failed == nil && a.flusher.hasCapacity() {
		a.tasks, taken = a.queue.takeAllIf(applyTask.canApplyInline, a.tasks)
	}
	if taken {
		a.failed = a.runTasks()
		a.scheduleSweep()
	}
	if !taken || a.failed != nil { // The applier's goroutine does the work, or exits with the error.
		a.queue.signal()
	}
}

// canApplyInline reports whether the task can run without waiting for the flusher or the loop.
func (t applyTask) canApplyInline() bool {
	for _, e := range t.message.GetEntries() {
		if e.GetType() != raftpb.EntryNormal {
			return false
		}
	}
	return t.message != nil
}

// maxInlineWrites is how many connections the applying goroutine writes to directly after a batch.
// A direct write saves a goroutine wakeup. With more connections, it is faster to let other
// goroutines write in parallel and start the next batch.
const maxInlineWrites = 8

// completeBatch completes the batch's waiters and then flushes their responses, so that responses
// on the same connection share a write.
func (a *applier) completeBatch() {
	for _, result := range a.completed {
		result.waiter.deliver(result.outcome)
	}
	writes := 0
	for _, result := range a.completed {
		if writes == maxInlineWrites {
			result.waiter.flush()
		} else if result.waiter.flushNow() {
			writes++
		}
	}
	clear(a.completed)
	a.completed = a.completed[:0]
}
