package replica

import (
	"context"
	"errors"

	"kvd/internal/storage/store"
)

// maxCopyRounds limits the catch-up rounds of a defragmentation. Each round copies the rows that
// were committed during the previous one. If this many rounds are not enough, new rows are arriving
// as fast as they are copied, so commits must pause while the remainder is copied.
const maxCopyRounds = 16

// Defragment rewrites the store without its free pages. Reads and writes continue. The caller's
// goroutine makes the copy, and the flusher pauses only while the most recent rows are copied.
func (r *Replica) Defragment(ctx context.Context) (err error) {
	f := r.flusher
	select {
	case f.defragmenting <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	case <-f.ended:
		return ErrStopped
	}
	r.metrics.defragmenting.Set(1)
	defer func() {
		r.metrics.defragmenting.Set(0)
		<-f.defragmenting
	}()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(f.stopping, cancel)()
	var w *store.Defragmentation
	if err := f.runBetweenCommits(func() (err error) {
		w, err = r.deps.Store.StartDefragment()
		return err
	}); err != nil {
		return err
	}
	defer func() {
		closed := f.runBetweenCommits(w.Close)
		if errors.Is(closed, ErrStopped) { // The flusher has exited, so no commit can be running.
			closed = w.Close()
		}
		err = errors.Join(err, closed)
	}()
	for range maxCopyRounds {
		if err := w.CopyRound(ctx); err != nil {
			return err
		}
		if w.ReadyToFinish() {
			break
		}
		if err := f.runBetweenCommits(w.NextRound); err != nil {
			return err
		}
	}
	return f.runBetweenCommits(func() error { return w.Finish(ctx) })
}

// runBetweenCommits runs a short defragmentation step on the flusher's goroutine. It cannot be
// canceled, because the caller and the flusher must not use the copy at the same time.
func (f *flusher) runBetweenCommits(do func() error) error {
	return f.runAfterFlush(context.Background(), func(context.Context) error { return do() })
}
