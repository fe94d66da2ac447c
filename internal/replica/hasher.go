package replica

import (
	"context"
	"sync"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/state/mvcc"
)

// A hash works for at least hashSlice, and then pauses for as long. The pause leaves a processor, a CPU quota
// and the disk to requests.
const hashSlice = 2 * time.Millisecond

// minPauseDivisor gives the shortest pause of a throttled hash, as a fraction of CompactionPause.
const minPauseDivisor = 10

// backgroundHasher computes compaction hashes on a separate goroutine, one at a time. A hash reads the whole
// store, and the applier must not wait for those disk reads. Only the applier calls its methods.
type backgroundHasher struct {
	limit   int           // rows per step
	pause   time.Duration // Options.CompactionPause
	done    chan hashResult
	running *mvcc.CompactionHasher // the hash that is running or whose result is still in done, or nil
	cancel  context.CancelFunc     // stops that hash
	work    sync.WaitGroup
}

// hashResult is the result of computing a hash.
type hashResult struct {
	hash *mvcc.CompactionHasher
	err  error
}

func newBackgroundHasher(limit int, pause time.Duration) *backgroundHasher {
	return &backgroundHasher{limit: limit, pause: pause, done: make(chan hashResult, 1), cancel: func() {}}
}

// stopUnless stops the running hash, unless it is the given one. It does not wait. A stopped hash still
// sends a result.
func (h *backgroundHasher) stopUnless(wanted *mvcc.CompactionHasher) {
	if h.running != wanted {
		h.cancel()
	}
}

// begin starts to compute a hash and sends the result to done. It returns false if a hash is running.
func (h *backgroundHasher) begin(hash *mvcc.CompactionHasher) (begun bool) {
	if h.running != nil {
		return false
	}
	ctx, cancel := context.WithCancel(context.Background())
	h.running = hash
	h.cancel = cancel
	h.work.Go(func() {
		defer cancel()
		h.done <- hashResult{hash, h.compute(ctx, hash)}
	})
	return true
}

func (h *backgroundHasher) compute(ctx context.Context, hash *mvcc.CompactionHasher) error {
	began := time.Now()
	for ctx.Err() == nil {
		if more, err := hash.Step(h.limit); err != nil || !more {
			return err
		}
		if pause := h.pauseAfter(time.Since(began)); pause > 0 {
			_ = clock.Sleep(ctx, pause)
			began = time.Now()
		}
	}
	return ctx.Err()
}

// pauseAfter returns the pause after a step, given the time since the last pause. Settings that slow the
// removal down also throttle the hash, which then pauses after every step.
func (h *backgroundHasher) pauseAfter(worked time.Duration) time.Duration {
	isThrottled := h.limit < defaultCompactionBatch || h.pause > defaultCompactionPause
	switch {
	case isThrottled:
		return min(max(pauseFactor*worked, h.pause/minPauseDivisor), h.pause)
	case worked < hashSlice:
		return 0
	}
	return min(worked, h.pause)
}

// close stops the computation and waits for its goroutine.
func (h *backgroundHasher) close() {
	h.cancel()
	h.work.Wait()
}

// finishHash passes a finished compaction hash to the state machine, which can then start to remove
// records.
func (a *applier) finishHash(done hashResult) error {
	a.hasher.running = nil
	if done.hash != a.machine.PendingHash() {
		return nil // a later compaction or a snapshot has made this hash obsolete
	}
	if done.err != nil {
		return done.err
	}
	a.machine.FinishHash(done.hash)
	return nil
}
