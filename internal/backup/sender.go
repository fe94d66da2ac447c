// Package backup sends the log and snapshots of a running member to targets, and makes
// databases of any past moment out of them. DESIGN.md says what lies at a target and why it
// can be trusted.
package backup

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

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/backup/target"
	"kvd/internal/member"
	"kvd/internal/replica"
	"kvd/internal/sd"
	"kvd/internal/state"
	"kvd/internal/wal"
)

// Options tune a sender. A zero field takes the default named beside it.
type Options struct {
	Interval          time.Duration // between two parts of the log; 5 s
	HeartbeatInterval time.Duration // between two parts while nothing is written; 1 min
	PartBytes         int           // of entries in a part, unless one is larger; 8 MiB
	SnapshotBytes     int64         // of log parts at least, before another snapshot; 128 MiB
	SnapshotRate      int64         // bytes a second at which a snapshot is read; 32 MiB
	SnapshotInterval  time.Duration // after which there is another in any case; 23 h
	AuditInterval     time.Duration // between two looks at what is at the target; 1 min
	RemovalInterval   time.Duration // between two removals of what is too old; 1 h
	MergeInterval     time.Duration // after which the small parts of the log become one, unless they have PartBytes before; 1 h
	MergeFrom         int           // parts that become one, at least; 8
	TimestampInterval time.Duration // how finely times are told apart; 1 s

	Retention Retention // as it is: its zero value removes nothing
	// Verify restores the backup at a URL and compares its hash, as History.Verify does, without
	// keeping the member from its work. Nil: backups are not proven. See ErrNotTried.
	Verify      func(ctx context.Context, url string) error
	VerifyRetry time.Duration // between two proofs, at least; 1 h
	Keys        Keys          // encrypt what is sent; none, and no KeyFile: it is not encrypted
	KeyFile     string        // has the keys, if Keys has none: a member sends nothing until it can read them
	Run         string        // tells the Recorders of one process from those of others; empty for a member

	MinLeaseTTL int64 // as in state.Options
	MaxLearners int
}

func (o *Options) complete() {
	fill(&o.Interval, 5*time.Second)
	fill(&o.HeartbeatInterval, time.Minute)
	fill(&o.PartBytes, 8<<20)
	fill(&o.SnapshotBytes, 128<<20)
	fill(&o.SnapshotRate, 32<<20)
	fill(&o.SnapshotInterval, 23*time.Hour)
	fill(&o.AuditInterval, time.Minute)
	fill(&o.RemovalInterval, time.Hour)
	fill(&o.MergeInterval, time.Hour)
	fill(&o.MergeFrom, 8)
	fill(&o.VerifyRetry, proofRetry)
	fill(&o.TimestampInterval, time.Second)
}

func fill[T comparable](field *T, value T) {
	var zero T
	if *field == zero {
		*field = value
	}
}

// Dependencies are the member that is backed up.
type Dependencies struct {
	Replica  *replica.Replica
	Log      *wal.Log
	Cluster  member.ClusterID
	Logger   *slog.Logger
	Registry prometheus.Registerer // nil: not measured
}

// leads reports whether the member leads, and a view of it has an entry of its own term: then
// it has every entry that was ever committed.
func (d *Dependencies) leads(view *state.View) bool {
	status := d.Replica.Status()
	return status.Leading() && view.Term == status.Term
}

// confirm returns once the member has applied all that the cluster had committed before.
func (d *Dependencies) confirm(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, memberTimeout)
	defer cancel()
	if err := d.Replica.Barrier(ctx); err != nil {
		return fmt.Errorf("ask whether this member still leads: %w", err)
	}
	return nil
}

// Sender sends backups while this member leads.
type Sender struct {
	streams []*stream
}

// CheckTarget says what is wrong with the URL of a target, without looking at what it names.
func CheckTarget(url string) error { return target.Check(url) }

// Beside returns the URL of another place beside a target, for another cluster.
func Beside(url string) string { return target.Beside(url) }

// New makes a sender to the targets that URLs name. It connects to nobody.
func New(urls []string, o Options, d Dependencies) (*Sender, error) {
	o.complete()
	metrics := newMetrics(d.Registry, o.Verify != nil)
	s := &Sender{}
	for _, url := range urls {
		at, err := target.Parse(url)
		if err != nil {
			return nil, fmt.Errorf("backup: %w", err)
		}
		name := target.Shown(url)
		s.streams = append(s.streams, &stream{
			options: o, member: d, at: archive{at, d.Cluster.String(), o.Keys}, url: url, name: name, metrics: metrics.of(name), log: d.Logger.With("target", name),
			timeline: newTimeline(d.Replica, o.TimestampInterval),
		})
	}
	return s, nil
}

// Delivered returns the last entry that all targets have; 0 if this member does not know. What
// follows has to stay in the log.
func (s *Sender) Delivered() uint64 {
	least := uint64(math.MaxUint64)
	for _, one := range s.streams {
		least = min(least, one.delivered.Load())
	}
	return least
}

// Run sends until ctx ends. No failure of a target ends it.
func (s *Sender) Run(ctx context.Context) error {
	var running sync.WaitGroup
	for _, one := range s.streams {
		running.Go(func() { one.run(ctx) })
		running.Go(func() { one.timeline.run(ctx) })
	}
	ended := make(chan struct{})
	go func() { running.Wait(); close(ended) }()
	select {
	case <-ended:
		return nil
	case <-ctx.Done():
	}
	select {
	case <-ended:
	case <-time.After(2 * shutdownTimeout): // a file system that does not answer holds them, until the process ends
	}
	return nil
}

const (
	// memberTimeout is how long the member may take to answer. Targets bound their requests themselves.
	memberTimeout = time.Minute
	// shutdownTimeout is how long a stop may take to send what is left.
	shutdownTimeout = 3 * time.Second
	// maxBackoff is the most that is waited after failures.
	maxBackoff = time.Minute
	// staleAfter is how long a target may be away before that is an error, and oldAgain how often it is
	// told then.
	staleAfter  = 10 * time.Minute
	staleRepeat = time.Hour
)

// stream sends to one target. Its goroutine owns it.
type stream struct {
	options Options
	member  Dependencies
	at      archive
	url     string
	name    string // without what stands behind a question mark
	metrics targetMetrics
	log     *slog.Logger

	timeline  *timeline     // nil for a Recorder
	delivered atomic.Uint64 // the last entry at the target; 0 while this member does not know

	session       *session // nil while this member does not send
	restartReason string   // why the next session must begin a generation; "": it need not
	faults        faults
	hadSnapshot   bool // this process has seen a snapshot at the target
	due           time.Time
	failures      int // in a row
	retry         time.Time
	failingSince  time.Time // the first of those failures
	nextStale     time.Time // when the next is an error
	logged        []error   // their causes
}

func (s *stream) run(ctx context.Context) {
	tick := time.NewTicker(s.options.TimestampInterval)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			s.tick(ctx, false)
		case <-ctx.Done():
			last, cancel := context.WithTimeout(context.WithoutCancel(ctx), shutdownTimeout)
			defer cancel()
			if s.session != nil {
				s.tick(last, true) // a member that is alone has nobody who would send it
			}
			s.endSession()
			return
		}
	}
}

// tick does what is due, and notes what came of it.
func (s *stream) tick(ctx context.Context, now bool) {
	paused := !now && time.Now().Before(s.retry)
	err := s.work(ctx, now)
	switch {
	case err == nil && paused: // nothing was tried
	case err == nil && s.failures > 0:
		s.log.Info("the backup goes on", "failures", s.failures)
		s.failures = 0
	case err == nil || ctx.Err() != nil:
	default:
		s.metrics.failures.Inc()
		s.retry = time.Now().Add(min(time.Second<<min(s.failures, 10), maxBackoff))
		s.failures++
		s.logFailure(time.Now(), err)
	}
}

// logFailure tells of a failure when it is the first with its cause, and again when the backup gets old.
func (s *stream) logFailure(now time.Time, err error) {
	if s.failures == 1 {
		s.failingSince, s.nextStale, s.logged = now, now.Add(staleAfter), nil
	}
	switch cause := causeOf(err); {
	case !slices.Contains(s.logged, cause):
		s.logged = append(s.logged, cause)
		s.log.Warn("the backup is held up; what is missing is sent when the target takes it again", "error", err)
	case now.After(s.nextStale):
		s.nextStale = now.Add(staleRepeat)
		s.log.Error("the backup is OLD: what was written since is lost if the cluster is. Mend what the error names, or name another target in the option backup and start the members again, one by one",
			sd.Message(sd.MessageBackupOld), slog.Time("since", s.failingSince), slog.Any("error", err))
	default:
		s.log.Debug("the backup is held up", "error", err, "failures", s.failures)
	}
}

// causeOf returns which of a few causes a failure has, each with another remedy; nil for any other. The text
// does not tell, as it names a part.
func causeOf(err error) error {
	for _, cause := range []error{errForeignTarget, target.ErrDenied, target.ErrUnavailable, target.ErrNotFound, os.ErrNotExist, os.ErrPermission, syscall.ENOSPC} {
		if errors.Is(err, cause) {
			return cause
		}
	}
	return nil
}

// work sends what is due, if this member leads.
func (s *stream) work(ctx context.Context, now bool) error {
	seen, view := time.Now(), s.timeline.record()
	if !s.member.leads(view) || s.session != nil && s.session.term != view.Term { // another may have sent in between
		s.resign()
		return nil
	}
	if s.session != nil {
		s.session.collectTimestamps()
		if !now && !s.session.maintain(ctx) {
			s.endSession()
		}
	}
	switch {
	case !now && seen.Before(s.retry):
		return nil
	case s.session == nil:
		session, err := s.begin(ctx, view.Term)
		if errors.Is(err, errNotLeading) {
			return nil
		}
		if err != nil {
			return err
		}
		s.session, s.due = session, time.Now().Add(s.options.Interval)
		s.metrics.sending.Set(1)
		return nil
	case !now && seen.Before(s.due):
		return nil
	}
	err := s.send(ctx, view, seen, now)
	if errors.Is(err, wal.ErrMissing) {
		s.log.Warn("the backup was away for longer than the log is kept: it begins anew with a snapshot, and moments since are not in it; "+
			"a larger backup-keep-log keeps more of the log", "error", err)
		s.endSession()
		return nil
	}
	return err
}

// send sends the log up to a view, which was seen at a time: all of it, or for about an interval.
func (s *stream) send(ctx context.Context, view *state.View, seen time.Time, all bool) error {
	session := s.session
	err := session.sendLog(ctx, view, func() bool { return !all && time.Since(seen) >= s.options.Interval })
	if err == nil && session.sent == view.Applied {
		err = session.heartbeat(ctx, seen, view.Keys.Revision())
		session.merge(ctx)
	}
	if err != nil {
		return err
	}
	if session.sent < view.Applied {
		seen = session.reached
	} else {
		s.due = time.Now().Add(s.options.Interval)
	}
	if session.uploads.newest.Size > 0 && s.faults.loss == nil { // else it cannot be restored
		s.metrics.last.Set(seconds(seen))
	}
	return nil
}

// endSession ends the session; the next round begins another if this member leads.
func (s *stream) endSession() {
	if s.session == nil {
		return
	}
	if err := s.session.close(); err != nil {
		s.log.Debug("the log was not closed", "error", err)
	}
	s.session = nil
	s.delivered.Store(0) // somebody else may go on, and tells nobody how far
	s.metrics.sending.Set(0)
	s.metrics.broken.Set(0) // who sends knows
}

// resign leaves the target to the next leader.
func (s *stream) resign() {
	s.endSession()
	s.forgetFaults()
	s.restartReason = ""
}
