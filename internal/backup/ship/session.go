package ship

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"kvd/internal/backup"
)

// session writes one generation during one of this member's terms as leader. It schedules its
// components and passes results between them; the components do not reference each other. The
// stream's goroutine owns the session.
type session struct {
	destination
	term   uint64
	faults *faults // owned by the backup stream, so that a reported backup fault persists after this session ends

	shipper  *shipper       // uploads segments and tracks what the target has
	uploader uploader       // uploads snapshots
	audits   auditScheduler // compares the target with what was uploaded
	verifier verifier       // runs test restores
	pruner   pruner         // removes expired objects
}

func newSession(d destination, term uint64, f *faults, delivered *atomic.Uint64) *session {
	return &session{
		destination: d, term: term, faults: f,
		shipper: newShipper(d, delivered), uploader: uploader{destination: d}, verifier: verifier{destination: d},
		pruner: pruner{destination: d},
	}
}

// open resumes the newest generation if possible, and otherwise starts a new one. A non-empty
// restartReason forces a new generation.
func (s *session) open(ctx context.Context, all []backup.Generation, restartReason string) (err error) {
	if len(all) > 0 {
		if restartReason == "" {
			if restartReason, err = s.resume(ctx, &all[0]); err != nil {
				return err
			}
		}
		if restartReason == "" {
			s.log.Info("this member is uploading the backup and has resumed the newest generation",
				"generation", s.shipper.generation, "behind", s.shipper.sent)
			return nil
		}
		// A member without a key cannot resume an encrypted generation, so only a new one needs this check.
		if err := s.checkEncryption(ctx); err != nil {
			return err
		}
		s.log.Warn("starting a new backup generation with a snapshot", "reason", restartReason)
	}
	s.shipper.generation = nextGeneration(all)
	if err := s.startSnapshot(ctx); err != nil {
		return err
	}
	s.startAudits(nil)
	s.metrics.verified.Set(0)
	s.log.Info("this member is uploading the backup and has started a new generation",
		"generation", s.shipper.generation, "behind", s.shipper.sent)
	return nil
}

// nextGeneration returns a name that sorts after all existing generations, which must be ordered
// newest first.
func nextGeneration(all []backup.Generation) string {
	number := 1
	if len(all) > 0 {
		number = all[0].Number + 1
	}
	return backup.GenerationName(number, rand.Uint32()) // the suffix only needs to be unique
}

// maintainSnapshots handles the result of the last snapshot upload and starts the next one if it is
// due. It returns false if another cluster has claimed the target.
func (s *session) maintainSnapshots(ctx context.Context) bool {
	u := &s.uploader
	result, ended := u.poll()
	err := result.err
	switch now := time.Now(); {
	case errors.Is(err, errForeignTarget):
		return false
	case result.timedOut:
		u.timeouts = min(u.timeouts+1, maxTimeoutDoublings)
	case ended && err == nil:
		if u.wanted { // check immediately whether the snapshot has repaired the backup
			s.audits.next, s.verifier.next = time.Time{}, time.Time{}
		}
		s.shipper.snapshot = result.object
		s.shipper.logBytes = 0
		u.wanted = false
		u.pause = 0
		s.metrics.snapshotFailures.Set(0)
		s.metrics.snapshot.Add(float64(result.object.Size))
		s.log.Info("uploaded a backup snapshot", "bytes", result.object.Size)
	case !ended && !u.running() && now.After(u.next) && s.snapshotDue(now):
		err = s.startSnapshot(ctx)
	}
	if err != nil && ctx.Err() == nil {
		s.metrics.failures.Inc()
		s.metrics.snapshotFailures.Inc()
		u.pause = min(max(2*u.pause, maxBackoff), maxSnapshotPause)
		u.next = time.Now().Add(u.pause)
		s.log.Warn("cannot upload a backup snapshot; retrying", "error", err, "in", u.pause)
	}
	return true
}

// snapshotDue reports whether the generation needs a new snapshot. Snapshots limit how much log a
// restore must replay. One is also needed every day, because retention and bucket lifecycle rules
// remove objects by age.
func (s *session) snapshotDue(now time.Time) bool {
	last := s.shipper.snapshot
	return last.Size == 0 || s.uploader.wanted || s.shipper.logBytes >= max(last.Size, s.options.SnapshotBytes) ||
		now.Sub(last.Time).Abs() >= s.options.SnapshotInterval // the clock may have been set back
}

// startSnapshot starts to upload the current database. In a new generation, it also positions the
// shipper after the snapshot.
func (s *session) startSnapshot(ctx context.Context) error {
	limited, cancel := context.WithTimeout(ctx, memberTimeout)
	defer cancel()
	image, err := s.member.Replica.Copy(limited)
	if err != nil {
		return fmt.Errorf("open a snapshot: %w", err)
	}
	settings := backup.StateOptions{MinLeaseTTL: s.options.MinLeaseTTL, MaxLearners: s.options.MaxLearners}
	obj, h, err := s.describeSnapshot(s.shipper.generation, image, settings)
	if err == nil && s.shipper.tail == nil {
		err = s.shipper.continueAfter(obj, h, s.member.Replica.View())
		// Until the generation has a segment, only this digest tells its log from another with the same terms.
		h.Digest = backup.DigestOf(s.archive.Keys.First(), s.shipper.last.Bytes)
	}
	if err != nil {
		return errors.Join(fmt.Errorf("begin a snapshot: %w", err), image.Close())
	}
	s.uploader.upload(ctx, obj, h, image)
	return nil
}

// maintainVerification handles the result of the last verification and starts the next one if it is
// due.
func (s *session) maintainVerification(ctx context.Context) {
	if s.verifier.collect() {
		s.uploader.wanted = true
	}
	if s.shipper.hasSnapshot() && !s.faults.any() {
		s.verifier.startIfDue(ctx, s.shipper.snapshot, s.shipper.delivered)
	}
}

// maintainRetention removes expired objects, but only while the newer ones are known to be
// restorable.
func (s *session) maintainRetention(ctx context.Context) {
	s.pruner.collect()
	if s.shipper.hasSnapshot() && !s.faults.any() && s.verifier.allowsPruning(s.shipper.reached) {
		s.pruner.startIfDue(ctx)
	} else {
		s.pruner.cancel()
	}
}

// raiseLoss records a loss of objects, requests a snapshot and invalidates the last verification.
// It does nothing if f is nil.
func (s *session) raiseLoss(f *fault) {
	if f == nil {
		return
	}
	s.faults.raiseLoss(f)
	s.uploader.wanted = s.uploader.wanted || s.options.Repairs.allow() // Otherwise the next audit asks again.
	s.verifier.cancel()
	s.pruner.cancel()
	s.verifier.setVerified(time.Time{})
}

// close cancels all tasks and closes the WAL reader.
func (s *session) close() error {
	s.verifier.cancel()
	s.pruner.cancel()
	s.audits.cancel()
	s.uploader.cancel()
	return s.shipper.close()
}

// task runs a session's background work, one function at a time. The session's goroutine owns the
// task and polls for the result. The zero value is idle.
type task[T any] struct {
	stop context.CancelFunc
	done chan T // nil while idle
}

// running reports whether work has been started and its result has not yet been collected.
func (t *task[T]) running() bool { return t.done != nil }

// start runs work in a new goroutine. Only the cancel method stops the work; canceling ctx does
// not. A session can therefore upload its last segment before its tasks stop.
func (t *task[T]) start(ctx context.Context, work func(context.Context) T) {
	if t.running() {
		panic("backup: task started twice")
	}
	ctx, stop := context.WithCancel(context.WithoutCancel(ctx))
	done := make(chan T, 1)
	t.stop = stop
	t.done = done
	go func() {
		defer stop()
		done <- work(ctx)
	}()
}

// poll collects the result without blocking. It returns false if there is none.
func (t *task[T]) poll() (result T, ok bool) {
	select {
	case result = <-t.done:
		t.done = nil
		return result, true
	default:
		return result, false
	}
}

// cancel stops the work, waits for it to return and discards its result.
func (t *task[T]) cancel() {
	if t.running() {
		t.stop()
		<-t.done
		t.done = nil
	}
}
