package replica

import (
	"context"
	"errors"
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"kvd/internal/state"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
)

// purgeInterval is how often old snapshot and WAL files are removed.
const purgeInterval = 30 * time.Second

// minFlushRows is the fewest rows that justify a commit before the flush interval has passed,
// regardless of their size. Each commit also rewrites up to four older rows, those in the store's
// last leaf page.
const minFlushRows = 16

// smallCommitBytes is the size of rows below which a commit may be postponed. Regardless of its
// rows, a commit takes two syncs and rewrites several pages.
const smallCommitBytes = 256 << 10

// flusher commits rows to the store in the background, after the commands that changed them have
// been acknowledged. Only the flusher commits to the store and opens copies of it. It also saves
// the Raft snapshots, which must never be ahead of the store.
type flusher struct {
	*environment
	runOnWAL func(func(*wal.Log) error) error // see appender.runOnWAL
	commits  *writeTimer
	queue    *queue[flushTask]
	ended    chan struct{}
	stored   atomic.Uint64 // index of the last entry that is in the store
	// revision is the newest revision whose rows are all in the store.
	revision      atomic.Int64
	defragmenting chan struct{}   // semaphore that allows one defragmentation at a time
	stopping      context.Context // canceled when running tasks must abort
	cancelTasks   context.CancelFunc

	mu             sync.Mutex
	lessPending    *sync.Cond // signaled when fewer bytes are pending, or aborted is set
	rows           []*store.Batch
	bytes, count   int         // size and number of the pending rows
	urgent         bool        // enough rows are pending for an early commit, and the queue was signaled
	snapshotWanted bool        // the next commit saves a snapshot; see requestSnapshot
	view           *state.View // the state after all pending rows
	aborted        bool        // waitForCapacity returns false instead of blocking
	committing     int         // bytes in the running commit; they still count as pending
	measuredBefore uint64      // Store.MeasurementCount before that commit

	committed *state.View // the state that is in the store
	snapshot  uint64      // index of the last snapshot recorded in the WAL
	timer     flushTimer
}

// flushTimer times the flush intervals of the pending rows, and holds what postpone needs to know.
type flushTimer struct {
	*time.Timer
	began   time.Time // of the first interval; zero while the timer is stopped
	batches int       // pending at the start of the current interval
	slowAt  time.Time // end of the latest slow commit
}

// flushTask is a function that the flusher runs once everything queued before it is committed.
type flushTask struct {
	run  func(context.Context) error
	done func(error)
}

func newFlusher(e *environment, view *state.View, runOnWAL func(func(*wal.Log) error) error, commits *writeTimer) *flusher {
	f := &flusher{
		environment: e, runOnWAL: runOnWAL, commits: commits,
		queue: newQueue[flushTask](), ended: make(chan struct{}), defragmenting: make(chan struct{}, 1),
		view: view, committed: view, snapshot: e.deps.WAL.Start().Index,
	}
	f.stored.Store(view.Applied)
	f.lessPending = sync.NewCond(&f.mu)
	f.stopping, f.cancelTasks = context.WithCancel(context.Background())
	// Old files may have filled the disk. Purge them now, or this member would fail again before
	// the first periodic purge.
	if keep := e.options.MaxSegments; keep > 0 {
		if err := e.deps.WAL.Purge(keep); err != nil {
			e.logger.Warn("failed to remove old WAL files", "error", err)
		}
	}
	// The member may have crashed after it committed the lower cluster version, but before it saved
	// the snapshot.
	if view.Members.Downgrade().Enabled {
		f.requestSnapshot()
	}
	return f
}

func (f *flusher) stop() { f.queue.stop() }

func (f *flusher) abort() {
	f.cancelTasks()
	f.releaseWaiting()
	f.queue.abort()
}

// releaseWaiting makes current and future calls of waitForCapacity return false.
func (f *flusher) releaseWaiting() {
	f.mu.Lock()
	f.aborted = true
	f.mu.Unlock()
	f.lessPending.Broadcast()
}

// waitForCapacity blocks until fewer than PendingBytes of rows are pending. It returns false if the
// replica was aborted.
func (f *flusher) waitForCapacity() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	for f.bytes+f.committing >= f.options.PendingBytes && !f.aborted {
		f.lessPending.Wait()
	}
	return !f.aborted
}

// hasCapacity reports whether fewer than PendingBytes of rows are pending. A true result stays valid
// while the caller holds applier.machineMu, because only the holder adds rows.
func (f *flusher) hasCapacity() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.bytes+f.committing < f.options.PendingBytes
}

// Pending returns the size in bytes of the rows that the store's InUse does not include yet. A
// caller that adds the two must read InUse first, so that no row is counted twice.
func (r *Replica) Pending() int {
	f := r.flusher
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.measuredBefore != f.deps.Store.MeasurementCount() {
		return f.bytes // InUse already includes the running commit
	}
	return f.bytes + f.committing
}

// put queues rows for the next commit. The view argument is the state after those rows. The rows
// argument may be nil.
func (f *flusher) put(rows *store.Batch, view *state.View) {
	f.mu.Lock()
	first := len(f.rows) == 0 && rows != nil
	if rows != nil {
		f.rows = append(f.rows, rows)
		f.bytes += rows.Bytes()
		f.count += rows.Len()
	}
	f.view = view
	enough := f.bytes >= f.options.FlushBytes && (f.count >= minFlushRows || f.bytes >= f.options.PendingBytes/2)
	wake := first || enough && !f.urgent || f.longLog(view)
	f.urgent = f.urgent || enough
	f.mu.Unlock()
	if wake {
		f.queue.signal()
	}
}

// runAfterFlush commits the pending rows, calls run on the flusher's goroutine, and returns its
// error.
func (f *flusher) runAfterFlush(ctx context.Context, run func(context.Context) error) error {
	return awaitError(ctx, f.ended, func(done func(error)) { f.queue.put(flushTask{run: run, done: done}) })
}

// afterFlush calls done once everything queued so far is committed.
func (f *flusher) afterFlush(done func(error)) {
	f.queue.put(flushTask{run: func(context.Context) error { return nil }, done: done})
}

// requestSnapshot makes the flusher commit everything queued so far without delay, and save a Raft
// snapshot. It does not wait.
//
// A downgrade needs this. At startup, etcd 3.6 replays the WAL from the last snapshot, and panics
// at an entry that sets a cluster version above its own, even if a later entry lowers it again.
func (f *flusher) requestSnapshot() {
	f.mu.Lock()
	f.snapshotWanted = true
	f.mu.Unlock()
	f.afterFlush(func(error) {})
}

func (f *flusher) run() error {
	defer close(f.ended)
	defer f.failTasks()
	f.timer = flushTimer{Timer: time.NewTimer(f.options.FlushInterval), began: time.Now()}
	defer f.timer.Stop()
	purge := time.NewTicker(purgeInterval)
	defer purge.Stop()
	var tasks []flushTask
	for {
		due := false
		select {
		case <-f.queue.wake:
		case <-f.timer.C:
			due = !f.postpone()
		case <-purge.C:
			if err := f.purge(); err != nil {
				return err
			}
		}
		var action queueAction
		if tasks, action = f.queue.takeAll(tasks); action == exitNow {
			return nil
		}
		if err := f.commitAndRun(tasks, due || action == exitAfterItems); err != nil {
			return err
		}
		if action == exitAfterItems {
			return nil
		}
	}
}

// postpone starts another flush interval if the commit is small and still growing, and nothing depends on it. It
// reports whether it did. "The lag of the database" in DESIGN.md has the reasons.
func (f *flusher) postpone() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	remaining := f.options.MaxFlushDelay - time.Since(f.timer.began)
	isGrowing := len(f.rows) > f.timer.batches
	sweepWaits := f.view.Swept < f.view.Keys.Compacted() || f.view.Keys.Unsettled()
	wasSlow := time.Since(f.timer.slowAt) < latencyWindow
	if remaining <= 0 || !isGrowing || f.bytes >= smallCommitBytes || sweepWaits || wasSlow || !f.view.SameMetadata(f.committed) {
		return false
	}
	f.timer.batches = len(f.rows)
	f.timer.Reset(min(f.options.FlushInterval, remaining))
	return true
}

// failTasks fails the queued tasks with ErrStopped.
func (f *flusher) failTasks() {
	f.cancelTasks()
	for _, t := range f.queue.drain() {
		t.done(ErrStopped)
	}
}

// commitAndRun commits the pending rows if a commit is due, and then runs the tasks.
func (f *flusher) commitAndRun(tasks []flushTask, now bool) error {
	f.mu.Lock()
	now = now || f.longLog(f.view) || f.urgent || len(tasks) > 0
	batches := len(f.rows)
	f.mu.Unlock()
	if !now {
		if batches > 0 && f.timer.began.IsZero() {
			f.timer.Reset(f.options.FlushInterval)
			f.timer.began = time.Now()
			f.timer.batches = batches
		}
		return nil
	}
	f.timer.Stop() // this commit covers the timer's rows; the next row wakes the flusher
	f.timer.began = time.Time{}
	err := f.commit()
	for _, t := range tasks {
		if err != nil {
			t.done(ErrStopped)
			continue
		}
		t.done(t.run(f.stopping))
	}
	return err
}

// commit writes all pending rows and their consistent index to the store, and saves a Raft snapshot
// if one is due.
func (f *flusher) commit() error {
	f.mu.Lock()
	rows, view := f.rows, f.view
	wanted := f.snapshotWanted && view.Applied > f.snapshot
	f.snapshotWanted = false
	f.committing = f.bytes
	f.bytes = 0
	f.measuredBefore = f.deps.Store.MeasurementCount()
	f.rows = nil
	f.count = 0
	f.urgent = false
	f.mu.Unlock()
	stored := f.stored.Load()
	if len(rows) == 0 && view.Applied == stored {
		if wanted {
			return f.saveSnapshot(view)
		}
		return nil
	}
	began := time.Now()
	f.commits.begin()
	err := f.deps.Store.Commit(store.ConsistentIndex{Index: view.Applied, Term: view.Term}, rows...)
	f.commits.end(true)
	if err != nil {
		return fmt.Errorf("commit through entry %d: %w", view.Applied, err)
	}
	if time.Since(began) > slowWrite {
		f.timer.slowAt = time.Now()
	}
	f.committed = view
	f.stored.Store(view.Applied)
	f.revision.Store(view.Keys.Revision())
	f.mu.Lock()
	f.committing = 0
	f.mu.Unlock()
	f.lessPending.Broadcast()
	manySinceSnapshot := view.Applied > f.snapshot+f.options.SnapshotCount
	if wanted || manySinceSnapshot || view.Applied > f.snapshot && f.largeLog() {
		return f.saveSnapshot(view)
	}
	return nil
}

// longLog reports whether the Raft log needs a snapshot. A commit is then due even if no rows are
// pending.
func (f *flusher) longLog(view *state.View) bool {
	return view.Applied > f.stored.Load()+f.options.SnapshotCount || f.largeLog()
}

// largeLog reports whether the entries since the last snapshot exceed CatchupBytes. A restart loads
// all of these entries. With large values, a limit on their number alone could let them exhaust
// memory.
func (f *flusher) largeLog() bool {
	return f.deps.WAL.SinceSnapshot() > int64(f.options.CatchupBytes)
}

// saveSnapshot saves a Raft snapshot at view, which must be committed to the store. A restart then
// needs no earlier entry. The .snap file is written before the WAL record that refers to it.
func (f *flusher) saveSnapshot(view *state.View) error {
	began := time.Now()
	snapshot := snapshotOf(view)
	encoded := time.Now()
	err := wal.WriteSnap(f.deps.SnapDir, snapshot)
	if err != nil {
		return fmt.Errorf("snapshot at entry %d: %w", view.Applied, err)
	}
	f.metrics.snapshot(began, encoded, time.Now())
	err = f.runOnWAL(func(l *wal.Log) error {
		return l.MarkSnapshot(wal.Snapshot{Index: view.Applied, Term: view.Term, ConfState: snapshot.Metadata.ConfState})
	})
	switch {
	case errors.Is(err, ErrStopped):
		return nil
	case err != nil:
		return fmt.Errorf("snapshot at entry %d: %w", view.Applied, err)
	}
	f.snapshot = view.Applied
	f.logger.Info("saved snapshot to disk", "snapshot-index", view.Applied)
	return nil
}

// purge removes the snapshot and WAL files that are no longer needed.
func (f *flusher) purge() error {
	keep := f.options.MaxSnapshots
	if keep < 0 { // Keep all .snap files, but still remove databases that were received and never installed.
		keep = math.MaxInt
	}
	if err := wal.PurgeSnaps(f.deps.SnapDir, keep, f.stored.Load()); err != nil {
		f.logger.Warn("failed to remove old snapshot files", "error", err)
	}
	if keep := f.options.MaxSegments; keep > 0 {
		err := f.runOnWAL(func(l *wal.Log) error {
			if err := l.Purge(keep); err != nil {
				f.logger.Warn("failed to remove old WAL files", "error", err)
			}
			return nil
		})
		if err != nil && !errors.Is(err, ErrStopped) {
			return err
		}
	}
	return nil
}

// Copy opens a consistent image of the store that includes everything applied before the call. The
// caller must close it.
func (r *Replica) Copy(ctx context.Context) (*store.Copy, error) {
	// The flusher and a caller that stops waiting race to set the variable slot: the flusher to
	// the image, and the caller to the sentinel named abandoned. Whichever comes second sees the other's
	// value and closes the image.
	var slot atomic.Pointer[store.Copy]
	abandoned := &store.Copy{}
	err := r.flusher.runAfterFlush(ctx, func(context.Context) error {
		image, err := r.deps.Store.Copy()
		if err == nil && !slot.CompareAndSwap(nil, image) {
			err = image.Close()
		}
		return err
	})
	if err == nil {
		return slot.Load(), nil
	}
	if image := slot.Swap(abandoned); image != nil {
		err = errors.Join(err, image.Close())
	}
	return nil, err
}
