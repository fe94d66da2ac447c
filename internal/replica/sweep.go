package replica

import (
	"time"

	"kvd/internal/state"
)

// maxPauseMultiple limits the pause between two removal steps, in multiples of CompactionPause. With
// the defaults, 1000 records are removed at least every 30 ms plus the duration of the step.
const maxPauseMultiple = 3

// pauseFactor is the length of the pause after a step of the removal or of a throttled hash, as a multiple of
// the step's duration.
const pauseFactor = 4

// maxStepBatches limits the size of a removal step, in multiples of CompactionBatch.
const maxStepBatches = 16

// A removal step should rewrite about stepCommitBytes of the database, because a sync of the WAL waits for
// those writes. It may always take as long as stepCommits empty commits, or slow syncs would dominate the
// removal. What a row costs depends on its neighbors, so each step is sized by the previous one.
const (
	stepCommitBytes = 2 << 20
	stepCommits     = 8
	firstStepRows   = 128
	minStepRows     = 32
)

// sweepState tracks the applier's background removal of the records that compactions and bulk
// deletions leave behind.
type sweepState struct {
	awaitingSweep  []delayedOutcome // physical compactions that wait for their removals
	sweeping       bool
	sweepTimer     *time.Timer
	sweepScheduled bool          // sweepTimer is running
	sweepPause     time.Duration // the next duration of sweepTimer
	written        uint64        // total number of writes at the last step
	stepRows       int           // rows that the next step should remove; see stepCommitBytes
	// committingRemoval is true while the rows of the previous step are being committed. When that
	// commit is done, removalDone receives that step.
	committingRemoval bool
	removalDone       chan removalStep
}

// removalStep is a step whose rows are committed.
type removalStep struct {
	rows      int
	isLast    bool
	took      time.Duration
	rewritten int64 // bytes
}

func newSweepState(pause time.Duration) sweepState {
	// Start with a sweep, because the last shutdown may have interrupted a compaction.
	return sweepState{
		sweeping: true, sweepTimer: time.NewTimer(pause), sweepScheduled: true, sweepPause: pause,
		stepRows: firstStepRows, removalDone: make(chan removalStep, 1),
	}
}

func (a *applier) hasSweepWork() bool { return a.sweeping || a.view.Load().Keys.Unsettled() }

// scheduleSweep starts the timer for the next removal step, if there is work left.
func (a *applier) scheduleSweep() {
	if a.hasSweepWork() && !a.sweepScheduled && !a.committingRemoval {
		a.sweepScheduled = true
		a.sweepTimer.Reset(a.sweepPause)
		a.sweepPause = a.options.CompactionPause
	}
}

// sweep runs one removal step, which is small enough not to delay callers noticeably. The next step
// starts only after this step's rows are committed and a pause has passed. The rows are scattered
// across the database file, and writing many at once would stall the WAL on the same disk.
func (a *applier) sweep() {
	if !a.hasSweepWork() {
		return
	}
	a.reportStored() // the hash is computed from the rows on disk
	view := a.view.Load()
	began := time.Now()
	limit, maxRows := a.nextStepSize(view.Counts())
	hash := a.machine.PendingHash()
	a.hasher.stopUnless(hash) // A later compaction or a snapshot makes a hash obsolete.
	if hash != nil {
		if a.hasher.begin(hash) {
			a.metrics.sweepStarted(began)
		}
		return
	}
	a.sweeping = a.machine.Sweep(limit, maxRows)
	// Record the step only if a compaction is unfinished. Skip it while the removal is still
	// waiting for the compacted revision to reach the store.
	if to := view.Keys.Compacted(); view.Swept < to && (a.stored >= to || !a.sweeping) {
		took := a.metrics.sweepStepDone(began, time.Now(), !a.sweeping)
		if !a.sweeping {
			a.logger.Info("finished scheduled compaction", "compact-revision", to, "took", took)
		}
	}
	rewritten := a.deps.Store.RewrittenBytes()
	if removed := a.publish().Counts().Removed - view.Counts().Removed; removed > 0 {
		step := removalStep{rows: int(removed), isLast: !a.sweeping}
		a.committingRemoval = true
		a.flusher.afterFlush(func(error) {
			step.took = time.Since(began)
			step.rewritten = a.deps.Store.RewrittenBytes() - rewritten
			a.removalDone <- step
		})
	}
	if a.sweeping || len(a.awaitingSweep) == 0 {
		return
	}
	waiting := a.awaitingSweep
	a.awaitingSweep = nil
	a.flusher.afterFlush(func(err error) {
		for _, result := range waiting {
			if err != nil {
				result.outcome = outcome{err: err}
			}
			result.waiter.complete(result.outcome)
		}
	})
}

// nextStepSize returns how many records the next step handles, and how many rows it may remove. Those are
// CompactionBatch and stepRows, unless twice as many were written since the previous step. With a fixed
// size, compacted records could accumulate faster than they are removed.
func (a *applier) nextStepSize(c state.Counts) (limit, maxRows int) {
	written := c.Puts + c.Deletes
	keepUp := 2 * int(written-a.written)
	a.written = written
	batch := a.options.CompactionBatch
	limit = min(max(batch, keepUp), maxStepBatches*batch)
	return limit, min(max(a.stepRows, keepUp), limit)
}

// finishRemoval sets the pause after a step, and the size of the next one.
func (a *applier) finishRemoval(step removalStep) {
	a.committingRemoval = false
	a.sweepPause = a.pauseAfter(step)
	a.stepRows = step.nextRows(a.deps.Store.FastestCommit())
}

// nextRows returns the number of rows for the step after this one.
func (s removalStep) nextRows(emptyCommit time.Duration) int {
	if s.isLast {
		return firstStepRows // The next compaction begins with the oldest rows, which are the most scattered.
	}
	byBytes := stepCommitBytes / float64(max(s.rewritten, 1))
	byTime := float64(stepCommits*emptyCommit) / float64(max(s.took, 1))
	return max(int(float64(s.rows)*min(max(byBytes, byTime), 2)), minStepRows)
}

// pauseAfter returns the pause after a step: pauseFactor times its duration, within limits. A part of a batch
// gets its share of those limits, so splitting a batch adds no pause.
func (a *applier) pauseAfter(step removalStep) time.Duration {
	pause := a.options.CompactionPause
	if batch := a.options.CompactionBatch; step.rows < batch {
		pause = pause / time.Duration(batch) * time.Duration(step.rows)
	}
	return min(max(pauseFactor*step.took, pause), maxPauseMultiple*pause)
}

// The state machine trims its caches at the first batch after each commit. It also does so every tidyInterval,
// or every idleTidyInterval if it last found nothing to do.
const (
	tidyInterval     = 100 * time.Millisecond
	idleTidyInterval = time.Second
)

// tidy trims the caches, and returns the interval for the next call.
func (a *applier) tidy() time.Duration {
	isBusy := a.machine.Tidy()
	a.reportStored()
	if isBusy {
		return tidyInterval
	}
	return idleTidyInterval
}

// reportStored tells the state machine the newest revision that is in the store.
func (a *applier) reportStored() {
	if stored := a.flusher.revision.Load(); stored > a.stored {
		a.stored = stored
		a.machine.MarkStored(stored)
	}
}
