package ship

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
	"kvd/internal/state"
	"kvd/internal/storage/wal"
	"kvd/internal/systemd"
)

const (
	// shutdownTimeout limits the final upload of the log at shutdown.
	shutdownTimeout = 3 * time.Second
	// maxBackoff is the longest delay between retries.
	maxBackoff = time.Minute
	// hungAfter is how long a stream may wait for its target before that is reported.
	hungAfter = time.Minute
	// A target that has been failing for staleAfter is logged as an error, and again every
	// staleRepeat.
	staleAfter, staleRepeat = 10 * time.Minute, time.Hour
	// firstObjectDelay is the time within which a leader is expected to upload its first object
	// after it claims a target.
	firstObjectDelay = 10 * time.Second
)

// Sender continuously uploads the Raft log and periodic snapshots to one or more targets. Every
// member runs a Sender, but only the one on the leader uploads anything.
//
// Each target has its own stream, so a slow target does not delay the others. A stream's goroutine
// ticks once per TimestampInterval and is in one of three states:
//
//   - Idle. The member is not the leader, or has not yet applied an entry of its term. The stream
//     only records timestamps, which it needs if it becomes the leader.
//   - Opening. The member is the leader but has no session. The stream claims the target, and then
//     resumes the newest generation or starts a new one with a snapshot.
//   - Sending. A session uploads a segment every Interval. It also runs snapshot uploads, merges,
//     audits, verification and pruning as background tasks.
//
// A failure while opening or sending pauses uploads with exponential backoff, and is retried
// indefinitely. The session ends when the term changes, when an audit demands a new generation,
// when another cluster claims the target, or when the WAL no longer has the next entry.
//
// Invariants:
//
//   - Only applied entries are uploaded. They are committed, and so identical on all members. A
//     deposed leader that keeps uploading for a moment writes the same entries as its successor,
//     which is why the target needs no lock.
//   - Objects are never overwritten.
//   - Client writes never wait for the backup. The sender reads entries from the WAL files instead
//     of receiving them from the applier, so an unreachable target costs disk space rather than
//     memory or latency. Delivered tells the member which entries to retain.
//
// The stream's goroutine owns the stream and its session. Background tasks work on copies of the
// destination and return results that the session polls. Only the timeline, the ledger and
// the delivered index are shared between goroutines.
type Sender struct {
	streams []*stream
}

// New returns a sender for the given target URLs. It does not connect to the targets.
func New(urls []string, o Options, d Dependencies) (*Sender, error) {
	o.complete()
	metrics := newMetrics(d.Registry, o.Verify != nil)
	s := &Sender{}
	for _, url := range urls {
		to, err := newDestination(url, d.Cluster.String(), o, metrics, d.Logger.With("target", target.DisplayURL(url)))
		if err != nil {
			return nil, fmt.Errorf("backup: %w", err)
		}
		to.member = d
		s.streams = append(s.streams, &stream{
			destination: to, timeline: newTimeline(d.Replica, o.TimestampInterval),
			faults: faults{metrics: to.metrics, log: to.log},
		})
	}
	return s, nil
}

// Delivered returns the index of the last entry that all targets have, or 0 if this member does not
// know it. The WAL must retain the later entries. Delivered is safe for concurrent use.
func (s *Sender) Delivered() uint64 {
	lowest := uint64(math.MaxUint64)
	for _, one := range s.streams {
		lowest = min(lowest, one.delivered.Load())
	}
	return lowest
}

// Run uploads until ctx is canceled. It retries failures of a target indefinitely.
func (s *Sender) Run(ctx context.Context) error {
	var running sync.WaitGroup
	for _, one := range s.streams {
		running.Go(func() { one.run(ctx) })
		running.Go(func() { one.timeline.run(ctx) })
	}
	ended := make(chan struct{})
	go func() { running.Wait(); close(ended) }()
	<-ctx.Done()
	select {
	case <-ended:
	case <-time.After(2 * shutdownTimeout): // a hung file system can block a stream until the process exits
	}
	return nil
}

// stream uploads to one target. It starts a session whenever this member becomes the leader, and
// retries failures with backoff. See Sender for its states and ownership.
type stream struct {
	destination
	timeline  *timeline
	delivered atomic.Uint64 // index of the last entry at the target; 0 if unknown

	session       *session // nil while this member is not uploading
	restartReason string   // why the next session must start a new generation; "" if it may resume
	faults        faults
	hadSession    bool      // a session of this process has been opened
	hadSnapshot   bool      // an earlier session of this process saw a snapshot at the target
	due           time.Time // when the next segment is due

	failures     int // consecutive failures
	retry        time.Time
	failingSince time.Time
	nextStale    time.Time // when a failure is next logged as an error
	logged       []error   // causes already logged during this run of failures
}

func (s *stream) run(ctx context.Context) {
	ticker := time.NewTicker(s.options.TimestampInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
			s.tick(ctx, false)
		case <-ctx.Done():
			last, cancel := context.WithTimeout(context.WithoutCancel(ctx), shutdownTimeout)
			defer cancel()
			if s.session != nil {
				s.tick(last, true) // a single-member cluster has no next leader to upload the rest
			}
			s.endSession()
			return
		}
	}
}

// tick does the work that is due, and backs off if it fails. The final tick uploads all remaining
// entries at once.
func (s *stream) tick(ctx context.Context, final bool) {
	paused := !final && time.Now().Before(s.retry)
	hung := time.AfterFunc(hungAfter, s.reportHang)
	err := s.work(ctx, final, paused)
	hung.Stop()
	switch {
	case err == nil && s.failures > 0 && !paused:
		s.log.Info("the backup has resumed", "failures", s.failures)
		s.failures = 0
		if s.session != nil {
			s.session.uploader.resetBackoff()
		}
	case err != nil && ctx.Err() == nil:
		s.metrics.failures.Inc()
		s.retry = time.Now().Add(min(time.Second<<min(s.failures, 10), maxBackoff))
		s.failures++
		s.logFailure(time.Now(), err)
	}
}

// reportHang runs on a timer's goroutine while the stream is blocked. The stream keeps waiting, because a
// file system cannot be interrupted, and a slow request may still succeed.
func (s *stream) reportHang() {
	s.metrics.failures.Inc()
	s.log.Warn("the backup target hangs or is very slow; check its server, its mount and the network", "waited", hungAfter)
}

// logFailure logs one warning per cause, and an error when the backup becomes stale.
func (s *stream) logFailure(now time.Time, err error) {
	if s.failures == 1 {
		s.failingSince = now
		s.nextStale = now.Add(staleAfter)
		s.logged = nil
	}
	switch cause := causeOf(err); {
	case !slices.Contains(s.logged, cause):
		s.logged = append(s.logged, cause)
		s.log.Warn("the backup is stalled; the missing entries will be uploaded when the target accepts them again", "error", err)
	case now.After(s.nextStale):
		s.nextStale = now.Add(staleRepeat)
		s.log.Error("the backup is STALE: writes since the last upload will be lost if the cluster is lost. "+
			"Fix the reported error, or set backup to another target and restart the members one at a time",
			systemd.Message(systemd.MessageBackupOld), slog.Time("since", s.failingSince), slog.Any("error", err))
	default:
		s.log.Debug("the backup is stalled", "error", err, "failures", s.failures)
	}
}

// causeOf classifies a failure by its remedy, and returns nil for an unknown cause. Comparing error
// messages would not work, because they contain object names.
func causeOf(err error) error {
	causes := []error{
		errForeignTarget, target.ErrDenied, target.ErrUnavailable, target.ErrNotFound,
		os.ErrNotExist, os.ErrPermission, syscall.ENOSPC,
	}
	for _, cause := range causes {
		if errors.Is(err, cause) {
			return cause
		}
	}
	return nil
}

// work starts or ends the session as leadership changes, and uploads what is due. While paused, it
// uploads no segments.
func (s *stream) work(ctx context.Context, final, paused bool) error {
	seen := time.Now()
	view := s.timeline.record()
	// another leader may have uploaded between the two terms
	if !s.member.isLeader(view) || s.session != nil && s.session.term != view.Term {
		s.endSession()
		s.faults.reset() // the next leader runs its own audits
		s.restartReason = ""
		return nil
	}
	if s.session != nil {
		s.session.shipper.collectTimestamps(s.timeline)
		if !final {
			s.maintain(ctx)
		}
	}
	switch {
	case paused:
		return nil
	case s.session == nil:
		if err := s.startSession(ctx, view.Term); !errors.Is(err, errNotLeading) {
			return err
		}
		return nil
	case !final && seen.Before(s.due):
		return nil
	}
	err := s.send(ctx, view, seen, final)
	if errors.Is(err, wal.ErrMissing) {
		s.log.Warn("the target was unavailable for longer than the WAL is retained; "+
			"starting a new backup generation with a snapshot, so points in time during the outage cannot be restored; "+
			"increase backup-keep-log to retain more of the WAL", "error", err)
		s.endSession()
		return nil
	}
	return err
}

// maintain runs the session's background tasks. It ends the session if another cluster has claimed
// the target or a new generation is needed.
func (s *stream) maintain(ctx context.Context) {
	if !s.session.maintainSnapshots(ctx) {
		s.endSession()
		return
	}
	s.restartReason = s.session.maintainAudits(ctx)
	if s.restartReason != "" {
		s.endSession()
		return
	}
	s.session.maintainRetention(ctx)
	s.session.maintainVerification(ctx)
}

// send uploads the log up to the last entry in view. The parameter seen is the time at which the
// view was taken. send returns after about one Interval, unless the all flag tells it to upload
// everything.
func (s *stream) send(ctx context.Context, view *state.View, seen time.Time, all bool) error {
	shipper := s.session.shipper
	if err := shipper.sendLog(ctx, view, func() bool { return !all && time.Since(seen) >= s.options.Interval }); err != nil {
		return err
	}
	if shipper.sent == view.Applied {
		err := shipper.heartbeat(ctx, seen, view.Keys.Revision())
		shipper.merge(ctx)
		if err != nil {
			return err
		}
	}
	if shipper.sent < view.Applied {
		seen = shipper.reached
	} else {
		s.due = time.Now().Add(s.options.Interval)
	}
	if shipper.hasSnapshot() && s.faults.loss == nil { // otherwise the uploaded log cannot be restored
		s.metrics.setCurrent(shipper.reached, seen)
	}
	return nil
}

// startSession claims the target, and resumes its newest generation or starts a new one.
func (s *stream) startSession(ctx context.Context, term uint64) (err error) {
	if len(s.archive.Keys) == 0 {
		s.archive.Keys, err = backup.ReadKeys(s.options.KeyFile)
		if err != nil {
			return err
		}
	}
	if len(s.archive.Keys) == 0 && s.member.CheckUnencrypted != nil {
		if err := s.member.CheckUnencrypted(ctx); err != nil {
			return err
		}
	}
	owner, err := s.claim(ctx)
	if err != nil {
		return err
	}
	s.archive.Cluster, s.ownerBootstrapped = owner.Cluster, owner.Bootstrapped
	all, err := backup.GenerationsAt(ctx, s.archive)
	if err != nil {
		return err
	}
	next := newSession(s.destination, term, &s.faults, &s.delivered)
	if len(all) == 0 {
		s.metrics.setNewest(time.Time{})
		err = s.checkWiped(ctx, next)
	}
	if s.options.Forced && !s.hadSession { // force-new-cluster keeps the revision, and the old cluster may still be writing.
		s.restartReason = "the cluster was recovered from quorum loss"
	}
	if err == nil {
		err = next.open(ctx, all, s.restartReason)
	}
	if err != nil {
		return errors.Join(err, next.close())
	}
	s.session = next
	s.restartReason = ""
	s.due = time.Now().Add(s.options.Interval)
	s.hadSession = true
	s.metrics.sending.Set(1)
	return nil
}

// checkWiped is called for a target without generations, and raises a fault if the target used to
// have one. If the identity object is gone too, a process that has never used the target cannot
// tell a wiped target from a new one.
func (s *stream) checkWiped(ctx context.Context, next *session) error {
	id, err := backup.ReadIdentity(ctx, s.archive)
	if err != nil && !errors.Is(err, target.ErrArchived) {
		return err
	}
	claimed := time.Now() // the earliest time at which this member can have claimed the target
	if s.failures > 0 {
		claimed = s.failingSince
	}
	if s.hadSnapshot || claimed.Sub(id.Created) > firstObjectDelay {
		next.raiseLoss(&fault{kind: wiped, description: "all generations are missing"})
	}
	return nil
}

// endSession ends the session, if any. The next tick starts a new one if this member is the leader.
func (s *stream) endSession() {
	if s.session == nil {
		return
	}
	if err := s.session.close(); err != nil {
		s.log.Debug("cannot close the backup session", "error", err)
	}
	s.hadSnapshot = s.hadSnapshot || s.session.shipper.hasSnapshot()
	s.session = nil
	s.delivered.Store(0) // the next leader does not report its progress to this member
	s.metrics.sending.Set(0)
	s.metrics.broken.Set(0)
	s.metrics.snapshotFailures.Set(0)
}
