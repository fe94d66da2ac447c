package admission

import (
	"context"
	"time"
)

// maxProcessorWait is how long work waits for a processor before it proceeds without one. The wait
// is limited because some work, such as a sort, cannot be interrupted, and a login must not wait
// until that work is done.
const maxProcessorWait = time.Second

// Processors is a semaphore that all kinds of expensive work share, so that together they leave one
// processor for short requests. Each kind first passes its own fair queue. It then acquires a
// processor here, in FIFO order, for a few milliseconds of work. A nil Processors imposes no limit.
type Processors chan struct{}

// NewProcessors returns a semaphore for n-1 processors, but at least one.
func NewProcessors(n int) Processors { return make(Processors, max(n-1, 1)) }

// Busy reports whether all processors are in use.
func (p Processors) Busy() bool { return len(p) == cap(p) }

// Acquire waits for a processor and returns the function that releases it. It returns without a
// processor if ctx is canceled or maxProcessorWait passes.
func (p Processors) Acquire(ctx context.Context) (release func()) {
	if p != nil {
		select {
		case p <- struct{}{}:
			return func() { <-p }
		case <-ctx.Done():
		case <-time.After(maxProcessorWait):
		}
	}
	return func() {}
}
