package replica

import (
	"context"
	"sync"
	"time"

	"kvd/internal/state/mvcc"
)

// hashing computes compaction hashes on a separate goroutine, one at a time. A hash reads the whole
// store, and the applier must not wait for those disk reads.
type hashing struct {
	limit    int           // rows per step
	maxRest  time.Duration // longest pause between steps
	done     chan hashed
	running  bool // a hash is running or its result is still in done; owned by the applier
	stopping context.Context
	stop     context.CancelFunc
	work     sync.WaitGroup
}

// hashed is the result of computing a hash.
type hashed struct {
	hash *mvcc.CompactionHasher
	err  error
}

// Hashing runs for a fifth of the time and pauses for the remainder, within the limits on one
// pause.
const (
	restFactor     = 4  // length of a pause, as a multiple of the preceding step
	minRestDivisor = 10 // the shortest pause is maxRest divided by this
)

func newHashing(limit int, longest time.Duration) *hashing {
	h := &hashing{limit: limit, maxRest: longest, done: make(chan hashed, 1)}
	h.stopping, h.stop = context.WithCancel(context.Background())
	return h
}

// begin starts to compute a hash and sends the result to done. It returns false if another hash is
// running.
func (h *hashing) begin(hash *mvcc.CompactionHasher) (begun bool) {
	if h.running {
		return false
	}
	h.running = true
	h.work.Go(func() {
		err := h.compute(hash)
		if h.stopping.Err() == nil {
			h.done <- hashed{hash, err}
		}
	})
	return true
}

func (h *hashing) compute(hash *mvcc.CompactionHasher) error {
	rest := time.NewTimer(0)
	defer rest.Stop()
	for more := true; more; {
		select {
		case <-rest.C:
		case <-h.stopping.Done():
			return nil
		}
		began := time.Now()
		var err error
		if more, err = hash.Step(h.limit); err != nil {
			return err
		}
		rest.Reset(min(max(restFactor*time.Since(began), h.maxRest/minRestDivisor), h.maxRest))
	}
	return nil
}

// close stops the computation and waits for its goroutine.
func (h *hashing) close() {
	h.stop()
	h.work.Wait()
}
