package replica

import (
	"sync"
	"sync/atomic"
	"time"
)

// Read is an asynchronous barrier. See StartBarrier.
type Read struct {
	claimed atomic.Bool // the goroutine that sets it completes the read
	to      Proposer
}

// StartBarrier is the asynchronous form of Barrier. Unless it returns an error, to.Answer is later
// called with a nil reply and the barrier's error. Answer may read the view. It should take only
// microseconds, because one goroutine completes all reads of a round.
func (r *Replica) StartBarrier(read *Read, to Proposer) error {
	read.to = to
	wake, err := r.loop.reads.started.add(read)
	if wake {
		r.inbox.signal()
	}
	return err
}

// Cancel completes the read with an error, unless it is already being completed.
func (r *Read) Cancel(reason error) { r.completeAndFlush(reason) }

func (r *Read) completeAndFlush(err error) {
	if to := r.complete(err); to != nil {
		to.Flush()
	}
}

// complete calls Answer on the read's Proposer and returns that Proposer, which the caller must
// flush. It returns nil if another goroutine has completed the read.
func (r *Read) complete(err error) (to Proposer) {
	if r.claimed.Swap(true) {
		return nil
	}
	to, r.to = r.to, nil // drop the reference: a canceled read stays in its round, which may take long
	to.Answer(nil, err)
	return to
}

// startedReads holds the asynchronous reads that the loop has not yet added to a round.
type startedReads struct {
	completing sync.WaitGroup // goroutines that complete reads; only the loop adds to it

	mu       sync.Mutex
	reads    []*Read
	expected bool // the loop calls take again when its current round ends, so it needs no wakeup
	closed   bool
}

// add queues a read and reports whether the caller must wake the loop.
func (s *startedReads) add(r *Read) (wake bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.closed:
		return false, ErrStopped
	case len(s.reads) >= maxCalls:
		return false, ErrTooManyRequests
	}
	s.reads = append(s.reads, r)
	return len(s.reads) == 1 && !s.expected, nil
}

// take removes and returns the queued reads. If there are any, the loop must call take again when
// their round has ended.
func (s *startedReads) take() (reads []*Read) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.expected = len(s.reads) > 0
	if s.expected {
		reads, s.reads = s.reads, make([]*Read, 0, len(s.reads))
	}
	return reads
}

// close rejects further reads, fails the queued ones, and waits until all reads are complete. The
// loop must already have replied to the reads that it took.
func (s *startedReads) close() {
	s.mu.Lock()
	s.closed = true
	s.mu.Unlock()
	completeReads(s.take(), ErrStopped)
	s.completing.Wait()
}

// joinStarted adds the asynchronous reads to the next round, as a single call.
func (rs *reads) joinStarted() {
	batch := rs.started.take()
	if len(batch) == 0 {
		return
	}
	rs.now = time.Now()
	rs.join(waitingCall[struct{}]{due: rs.now.Add(rs.timeout), reply: func(_ struct{}, err error) {
		if err != nil {
			rs.metrics.failedReads.Add(float64(len(batch) - 1)) // the call itself is already counted once
		}
		rs.started.completing.Go(func() { completeReads(batch, err) })
	}})
}

// maxSerialReadTime limits how long a read waits for the earlier reads of its round, which may have
// to read from disk.
const maxSerialReadTime = time.Millisecond

// completeReads completes the reads and then flushes their responses, so that responses on the same
// connection share a write. After maxSerialReadTime, each remaining read gets its own goroutine.
func completeReads(reads []*Read, err error) {
	var others sync.WaitGroup
	defer others.Wait()
	answered := make([]Proposer, 0, len(reads))
	began := time.Now()
	slow := false
	for _, r := range reads {
		slow = slow || time.Since(began) > maxSerialReadTime
		if slow {
			others.Go(func() { r.completeAndFlush(err) })
		} else if to := r.complete(err); to != nil {
			answered = append(answered, to)
		}
	}
	writes := 0
	for _, to := range answered {
		if writes == maxInlineWrites {
			to.Flush()
		} else if to.FlushNow() {
			writes++
		}
	}
}
