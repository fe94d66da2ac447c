// Package replica maintains this member's Raft-replicated copy of the data. It orders proposals,
// makes them durable, applies them to the state machine, and publishes the immutable views that all
// readers use. Most callers need only Propose, Barrier, View and Status.
//
// Other packages define what commands do (state), the on-disk formats (wal and store), the
// transport (Dependencies.Send) and authorization. All exported methods of Replica except Run are
// safe for concurrent use. DESIGN.md describes which goroutine owns what.
package replica

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3"

	"kvd/internal/state"
	"kvd/internal/storage/store"
	"kvd/internal/systemd"
)

var (
	// ErrStopped means that the member is stopping or has failed. The proposal may or may not be
	// committed.
	ErrStopped = errors.New("the member is stopping")
	// ErrTooManyRequests means that a queue is full. Nothing was proposed.
	ErrTooManyRequests = errors.New("too many requests")
	// ErrTooLarge means that the command is larger than Options.MaxRequestBytes.
	ErrTooLarge = errors.New("request is too large")
	// ErrTimeout means that the request did not complete in time. The proposal may or may not be
	// committed.
	ErrTimeout = errors.New("request timed out")
	// ErrTimeoutLeaderFailed replaces ErrTimeout if the leader changed during the request.
	ErrTimeoutLeaderFailed = errors.New("request timed out, possibly due to previous leader failure")
	// ErrTimeoutApply means that the applied index did not catch up in time.
	ErrTimeoutApply = errors.New("request timed out, waiting for the applied index took too long")
	// ErrTimeoutTransfer means that a leadership transfer did not finish in time.
	ErrTimeoutTransfer = errors.New("request timed out, leader transfer took too long")
	// ErrLeaderChanged means that the leader changed while a read was waiting for its read index.
	ErrLeaderChanged = errors.New("leader changed")
	// ErrNotLeader means that only the leader can handle the request.
	ErrNotLeader = errors.New("not the leader")
	// ErrMismatch means that the WAL and the store are inconsistent with each other.
	ErrMismatch = errors.New("the WAL and the database do not match")
)

// environment holds the arguments of New. It is immutable.
type environment struct {
	options Options
	deps    Dependencies
	logger  *slog.Logger
	metrics *Metrics
}

// published holds the state that the applier writes and any goroutine may read.
type published struct {
	view       atomic.Pointer[state.View]
	applied    atomic.Uint64 // applied index of view
	installing atomic.Bool   // the applier is installing a snapshot, which can take a long time
	// switching is set while view is invalid because a snapshot replaces it, and is then closed. That
	// involves no I/O.
	switching atomic.Pointer[chan struct{}]
	// metadataChanged is replaced and closed after each change; see MetadataChanged.
	metadataChanged atomic.Pointer[chan struct{}]
}

// Replica is this member's copy of the data.
type Replica struct {
	environment
	published

	ids      *IDs
	inbox    *inbox
	loop     *loop
	appender *appender
	applier  *applier
	flusher  *flusher
	samples  *sampleFile

	leadership atomic.Pointer[leadership]
	commit     atomic.Uint64
	// singleMember is true while this member is the only one and its view is up to date. Barrier then skips
	// ReadIndex. The loop clears it before raft learns of another member.
	singleMember atomic.Bool
	ran          atomic.Bool
	receiving    sync.Map   // the set of terms whose leader is sending a snapshot to this member
	offering     sync.Mutex // see offer
}

// leadership is the part of the status that changes with elections.
type leadership struct {
	leader, term uint64
	state        raft.StateType
	since        time.Time // when this member learned of the leader
}

// Status describes the member's Raft state and progress. The fields are not read atomically, so the
// indexes may be from slightly different times.
type Status struct {
	Member  uint64
	Leader  uint64 // 0 if no leader is known
	Term    uint64
	State   raft.StateType
	Commit  uint64
	Applied uint64 // applied index of View
	Stored  uint64 // consistent index of the store; later entries are only in the WAL
	// Condition is what impairs the member, as of the last heartbeat interval.
	Condition Condition
}

// Leading reports whether this member is the leader.
func (s Status) Leading() bool { return s.State == raft.StateLeader }

// New creates a replica. Call Run to start it.
func New(o Options, deps Dependencies) (*Replica, error) {
	if err := o.Complete(); err != nil {
		return nil, fmt.Errorf("replica: %w", err)
	}
	deps.complete()
	index, term := deps.Machine.Applied()
	at := store.ConsistentIndex{Index: index, Term: term}
	if err := checkWAL(deps.WAL, at); err != nil {
		return nil, err
	}
	deps.WAL.SetConfState(deps.Machine.Members().ConfState())
	r := &Replica{
		environment: environment{options: o, deps: deps, logger: deps.Logger, metrics: deps.Metrics},
		ids:         NewIDs(deps.Member, time.Now()), inbox: newInbox(o.QueueBytes),
	}
	r.view.Store(deps.Machine.View())
	r.metadataChanged.Store(new(make(chan struct{})))
	var core *Core
	err := catchRegression(func() (err error) {
		core, err = NewCore(CoreOptions{
			Self:          deps.Member,
			ElectionTicks: int(o.Election / o.Heartbeat),
			PreVote:       o.PreVote,
			Applied:       index,
			InflightBytes: o.QueueBytes,
			ApplyBytes:    min(o.PendingBytes, maxApplyBytes), // All rows of a batch become pending at once.
		}, StorageOf(deps.WAL, index, r.view.Load), deps.Logger)
		return err
	})
	if err != nil {
		return nil, err
	}
	r.commit.Store(core.commit)
	r.applied.Store(index)
	r.metrics.applied.Set(float64(index))
	r.metrics.committed.Set(float64(core.commit))
	r.leadership.Store(&leadership{term: core.term})
	r.loop = newLoop(r, core)
	r.samples = openSampleFile(&r.environment, r.loop.compactor, r.view.Load().Keys.Revision())
	r.inbox.rounds = newRounds(r.loop)
	r.appender = newAppender(&r.environment, r.inbox, &r.loop.health.wal.timer)
	r.flusher = newFlusher(&r.environment, r.view.Load(), r.appender.runOnWAL, &r.loop.health.database.timer)
	r.applier = newApplier(&r.environment, &r.published, r.inbox, r.flusher, &r.loop.waits)
	r.appender.applier = r.applier
	return r, nil
}

// View returns the state after the last applied batch. After a view has returned
// mvcc.ErrViewTooOld, View returns a newer one, so the caller can retry without a delay.
func (r *Replica) View() *state.View {
	if done := r.switching.Load(); done != nil {
		<-*done
	}
	return r.view.Load()
}

// MetadataChanged returns a channel that is closed once View differs from the current view by state.View.SameMetadata.
// To miss no change, call it before View.
func (r *Replica) MetadataChanged() <-chan struct{} { return *r.metadataChanged.Load() }

func (r *Replica) wakeLoop() { r.inbox.signal() }

// Status returns the member's leader, term and progress.
func (r *Replica) Status() Status {
	s := r.leadership.Load()
	return Status{
		Member: r.deps.Member, Leader: s.leader, Term: s.term, State: s.state,
		Commit: r.commit.Load(), Applied: r.applied.Load(), Stored: r.flusher.stored.Load(),
		Condition: *r.loop.health.published.Load(),
	}
}

// hangGrace is how long Run waits for its goroutines after a failure.
const hangGrace = 2 * time.Second

// Run runs the replica until ctx is done or a fatal error occurs, such as a disk failure. It must
// be called only once.
//
// When ctx is done, Run applies and flushes the committed entries, and callers that are still
// waiting get ErrStopped. After an error, nothing more is acknowledged. A goroutine may then still
// be blocked on the failed disk, so the process is expected to exit.
func (r *Replica) Run(ctx context.Context) error {
	if r.ran.Swap(true) {
		panic("replica: Run called twice")
	}
	// Stop the loop first, so that the other stages can finish the work that it has dispatched.
	stages := []stage{r.loop, r.applier, r.flusher, r.appender, r.samples}
	failed := make(chan error, len(stages))
	ended := make([]chan struct{}, len(stages))
	for i, s := range stages {
		ended[i] = make(chan struct{})
		go func() {
			defer close(ended[i])
			if err := catchRegression(s.run); err != nil {
				failed <- err
			}
		}()
	}
	var err error
	select {
	case <-ctx.Done():
	case err = <-failed:
	}
	for i, s := range stages {
		if err != nil {
			break
		}
		s.stop()
		select {
		case <-ended[i]:
		case err = <-failed:
		}
	}
	r.inbox.close() // no proposal succeeds after this
	if err == nil {
		select {
		case err = <-failed:
		default:
			return nil
		}
	}
	r.abandon(stages, ended)
	return err
}

// stage is one of the goroutines that Run owns.
type stage interface {
	run() error // returns when its work is done after stop, immediately after abort, or on failure
	stop()
	abort()
}

// abandon aborts all stages and waits up to hangGrace for them to exit.
func (r *Replica) abandon(stages []stage, ended []chan struct{}) {
	for _, s := range stages {
		s.abort()
	}
	var all sync.WaitGroup
	done := make(chan struct{})
	for _, end := range ended {
		all.Go(func() { <-end })
	}
	go func() {
		all.Wait()
		close(done)
	}()
	select {
	case <-done:
	case <-time.After(hangGrace):
		r.logger.Error("the disk is not responding; shutting down without waiting for it", systemd.Message(systemd.MessageDisk))
	}
}
