package replica

import (
	"context"
	"sync"
	"time"

	"kvd/internal/state/mvcc"
)

// backgroundHasher computes compaction hashes on a separate goroutine, one at a time. A hash reads the whole
// store, and the applier must not wait for those disk reads.
type backgroundHasher struct {
	limit    int           // rows per step
	maxPause time.Duration // longest pause between steps
	done     chan hashResult
	running  bool // a hash is running or its result is still in done; owned by the applier
	stopping context.Context
	stop     context.CancelFunc
	work     sync.WaitGroup
}

// hashResult is the result of computing a hash.
type hashResult struct {
	hash *mvcc.CompactionHasher
	err  error
}

// Hashing runs for a fifth of the time and pauses for the remainder, within the limits on one
// pause.
const (
	pauseFactor     = 4  // length of a pause, as a multiple of the preceding step
	minPauseDivisor = 10 // the shortest pause is maxPause divided by this
)

func newBackgroundHasher(limit int, maxPause time.Duration) *backgroundHasher {
	h := &backgroundHasher{limit: limit, maxPause: maxPause, done: make(chan hashResult, 1)}
	h.stopping, h.stop = context.WithCancel(context.Background())
	return h
}

// begin starts to compute a hash and sends the result to done. It returns false if another hash is
// running.
func (h *backgroundHasher) begin(hash *mvcc.CompactionHasher) (begun bool) {
	if h.running {
		return false
	}
	h.running = true
	h.work.Go(func() {
		err := h.compute(hash)
		if h.stopping.Err() == nil {
			h.done <- hashResult{hash, err}
		}
	})
	return true
}

func (h *backgroundHasher) compute(hash *mvcc.CompactionHasher) error {
	pause := time.NewTimer(0)
	defer pause.Stop()
	for more := true; more; {
		select {
		case <-pause.C:
		case <-h.stopping.Done():
			return nil
		}
		began := time.Now()
		var err error
		if more, err = hash.Step(h.limit); err != nil {
			return err
		}
		pause.Reset(min(max(pauseFactor*time.Since(began), h.maxPause/minPauseDivisor), h.maxPause))
	}
	return nil
}

// close stops the computation and waits for its goroutine.
func (h *backgroundHasher) close() {
	h.stop()
	h.work.Wait()
}
