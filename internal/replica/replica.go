// Package replica is this member's copy of the data, kept by raft: it puts proposals in
// order, makes them durable, applies them to the machine and publishes the views that
// everybody reads. Other packages mainly use Propose, Barrier, View and Status; the other
// calls are upkeep.
//
// The package does not know what a command does (package state), how bytes lie on disk
// (packages wal and store), how messages travel (Dependencies.Send) or who is allowed
// what. Every exported method but Run may be called from any goroutine. DESIGN.md says
// which goroutine owns what.
package replica

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/lease"
	"kvd/internal/member"
	"kvd/internal/mvcc"
	"kvd/internal/sd"
	"kvd/internal/state"
	"kvd/internal/store"
	"kvd/internal/wal"
)

var (
	// ErrStopped says that the member is stopping, or has failed. Whether the
	// proposal will be in the log is not known.
	ErrStopped = errors.New("the member is stopping")
	// ErrTooManyRequests says that too much is waiting already. Nothing was
	// proposed.
	ErrTooManyRequests = errors.New("too many requests")
	// ErrTooLarge says that the command is larger than MaxRequestBytes.
	ErrTooLarge = errors.New("request is too large")
	// ErrTimeout says that there was no answer in time. Whether the proposal is
	// in the log is not known.
	ErrTimeout = errors.New("request timed out")
	// ErrTimeoutLeaderFailed is ErrTimeout when the leader was lost meanwhile.
	ErrTimeoutLeaderFailed = errors.New("request timed out, possibly due to previous leader failure")
	// ErrTimeoutApply says that the applied index did not catch up in time.
	ErrTimeoutApply = errors.New("request timed out, waiting for the applied index took too long")
	// ErrTimeoutTransfer says that leadership was not handed over in time.
	ErrTimeoutTransfer = errors.New("request timed out, leader transfer took too long")
	// ErrLeaderChanged ends reads that were waiting for an answer of the previous leader.
	ErrLeaderChanged = errors.New("leader changed")
	// ErrNotLeader says that only the leader can answer.
	ErrNotLeader = errors.New("not the leader")
	// ErrMismatch says that the log and the store cannot belong together.
	ErrMismatch = errors.New("log and store do not fit")
)

// Options tune a replica. A zero field takes the default named beside it.
type Options struct {
	Heartbeat       time.Duration // between the leader's heartbeats, and raft's tick; 100 ms
	Election        time.Duration // without a leader before an election; 1 s
	PreVote         bool          // ask around before an election
	MaxRequestBytes int           // of a command as it goes into the log; 1.5 MiB

	FlushInterval time.Duration // rows wait this long for a commit to the store; 100 ms
	FlushBytes    int           // this many are committed at once; 4 MiB
	PendingBytes  int           // of rows not committed; the applier waits past it; 64 MiB

	QueueBytes int // of unanswered proposals, and as much of entries that peers have sent; 512 MiB

	SnapshotCount  uint64 // entries between snapshots of the log; 10,000
	CatchupEntries uint64 // kept in memory behind a snapshot, for slow peers; 5000
	SendingBytes   int    // of entries kept in memory while a member is being sent a copy of the store, or a quarter of the copy; 512 MiB
	CatchupBytes   int    // and no more than about so many bytes of them, after which there is a snapshot, too; 512 MiB
	MaxSnapshots   int    // .snap files kept; 5; negative: all
	MaxSegments    int    // files of the log kept behind a snapshot; 5; negative: all

	CompactionBatch int           // records removed at once; 1000
	CompactionPause time.Duration // between batches; 10 ms
	Retention       Retention     // what the leader compacts by itself; default: nothing

	LeaseCheckpoints bool // the leader writes to the log now and then how long each lease has left
	RevokesFirst     bool // leases are still revoked when too much waits to be applied for other proposals to be accepted
	AdvanceTicks     bool // a member that starts while others are up does not wait for a whole election timeout

	SlowApply time.Duration // an entry that takes longer is logged; 100 ms
}

const queueBytes = 512 << 20 // the default

// Complete fills in the defaults and reports every fault.
func (o *Options) Complete() error {
	o.Heartbeat = cmp.Or(o.Heartbeat, 100*time.Millisecond)
	o.Election = cmp.Or(o.Election, time.Second)
	o.MaxRequestBytes = cmp.Or(o.MaxRequestBytes, 3<<19)
	o.FlushInterval = cmp.Or(o.FlushInterval, 100*time.Millisecond)
	o.FlushBytes = cmp.Or(o.FlushBytes, 4<<20)
	o.PendingBytes = cmp.Or(o.PendingBytes, 64<<20)
	o.QueueBytes = cmp.Or(o.QueueBytes, queueBytes)
	o.SnapshotCount = cmp.Or(o.SnapshotCount, 10_000)
	o.CatchupEntries = cmp.Or(o.CatchupEntries, 5000)
	o.SendingBytes = cmp.Or(o.SendingBytes, 512<<20)
	o.CatchupBytes = cmp.Or(o.CatchupBytes, 512<<20)
	o.MaxSnapshots = cmp.Or(o.MaxSnapshots, 5)
	o.MaxSegments = cmp.Or(o.MaxSegments, 5)
	o.CompactionBatch = cmp.Or(o.CompactionBatch, 1000)
	o.CompactionPause = cmp.Or(o.CompactionPause, 10*time.Millisecond)
	o.SlowApply = cmp.Or(o.SlowApply, 100*time.Millisecond)
	var faults []error
	for _, f := range []struct {
		wrong bool
		text  string
	}{
		{o.Heartbeat < time.Millisecond, "the heartbeat interval is below 1 ms"},
		{o.Election < 5*o.Heartbeat, "the election timeout is below 5 heartbeat intervals"},
		{o.MaxRequestBytes < 0, "the largest request is negative"},
		{o.SendingBytes < 0, "the bytes kept for a copy that is being sent are negative"},
		{o.FlushInterval < 0, "the flush interval is negative"},
		{o.FlushBytes < 0 || o.PendingBytes < o.FlushBytes, "more rows are flushed at once than may wait"},
		{o.CompactionBatch < 0, "the compaction batch is negative"},
		{o.CompactionPause < 0, "the compaction pause is negative"},
		{o.Retention.Window < 0 || o.Retention.Revisions < 0, "the retention is negative"},
		{o.Retention.Window > 0 && o.Retention.Revisions > 0, "the retention is of a time and of revisions"},
	} {
		if f.wrong {
			faults = append(faults, errors.New(f.text))
		}
	}
	return errors.Join(faults...)
}

// requestTimeout is how long a proposal or read waits for its answer.
func (o *Options) requestTimeout() time.Duration { return 5*time.Second + 2*o.Election }

// Dependencies are what New makes a replica from. The replica owns Log, Store and Machine
// while Run runs; the caller, who opened Log and Store, closes them afterwards.
type Dependencies struct {
	Member  uint64         // this member's ID
	Log     *wal.Log       // opened; its entries reach to the store's stamp or past it
	Store   *store.File    // opened
	Machine *state.Machine // loaded from Store
	SnapDir string         // where .snap files go

	// Send takes messages for other members. It is called from two goroutines, and must
	// neither block nor fail: it drops what cannot be sent. Nil while there are no other
	// members.
	Send func([]*raftpb.Message)
	// SendSnapshot takes a copy of the store for another member, and the message that
	// goes before it. From then on it owns the image. It must not block, and must report
	// the result with SnapshotSent. Nil while there are no other members.
	SendSnapshot func(m *raftpb.Message, image *store.Copy)
	// Members is called after every change of the membership, once View shows the change
	// and before raft knows of it. It must not block. May be nil.
	Members func(member.View)
	// Connected returns how many other members are connected. May be nil.
	Connected func() int
	// Linked reports whether another member has been connected all the time since then.
	// If not, the error of a timeout says so. May be nil.
	Linked func(id member.ID, since time.Time) bool
	// Load reads a machine from a store that another member has sent. That store becomes
	// Store before the machine reads rows later.
	Load func(open func() (store.Reader, error)) (*state.Machine, error)
	// Replaced is called when the view comes from another member's store: the events
	// published before do not lead to this view. It must not block. May be nil.
	Replaced func()
	// Tokens is called with the tokens that entries have created or revoked, before a
	// view shows those entries. It must not block. May be nil.
	Tokens func([]state.TokenChange)
	// LeaseEnded is called for each lease that an entry has revoked, likewise. May be nil.
	LeaseEnded func(lease.ID)
	// Publish is called with the changes up to revision rev, in order, after the view
	// that shows them has become the current one. It must not block. May be nil.
	Publish func(view *mvcc.View, rev int64, events []*mvcc.Event)

	Logger  *slog.Logger // nil: no logging
	Metrics *Metrics     // nil: not measured
}

// environment is what New was given. It never changes.
type environment struct {
	options Options
	deps    Dependencies
	log     *slog.Logger
	metrics *Metrics
}

// published is what the applier shows to all goroutines.
type published struct {
	view       atomic.Pointer[state.View]
	applied    atomic.Uint64 // what view shows
	installing atomic.Bool   // the applier takes over a snapshot, which may take long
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

	leadership atomic.Pointer[leadership]
	commit     atomic.Uint64
	// alone is true while Barrier needs no round. The loop clears it before raft hears of
	// another member.
	alone atomic.Bool
	ran   atomic.Bool
	// receiving keeps two leaders from sending a snapshot at the same time.
	receiving sync.Mutex
}

// leadership is the part of the status that changes with elections.
type leadership struct {
	leader, term uint64
	state        raft.StateType
	since        time.Time // when this leader became known
}

// Status tells how far this member has got. The numbers are read one after the other, so
// those that grow may be a little apart.
type Status struct {
	Member  uint64
	Leader  uint64 // 0: none known
	Term    uint64
	State   raft.StateType
	Commit  uint64
	Applied uint64 // what View shows
	Stored  uint64 // what the store holds; the log has the entries after it
}

// Leading reports whether this member leads.
func (s Status) Leading() bool { return s.State == raft.StateLeader }

// New makes a replica. Run starts it.
func New(o Options, p Dependencies) (*Replica, error) {
	if err := o.Complete(); err != nil {
		return nil, fmt.Errorf("replica: %w", err)
	}
	if p.Logger == nil {
		p.Logger = slog.New(slog.DiscardHandler)
	}
	if p.Send == nil {
		p.Send = func([]*raftpb.Message) {}
	}
	if p.Publish == nil {
		p.Publish = func(*mvcc.View, int64, []*mvcc.Event) {}
	}
	if p.SendSnapshot == nil {
		p.SendSnapshot = func(_ *raftpb.Message, image *store.Copy) { image.Close() }
	}
	if p.Members == nil {
		p.Members = func(member.View) {}
	}
	if p.Connected == nil {
		p.Connected = func() int { return 0 }
	}
	if p.Replaced == nil {
		p.Replaced = func() {}
	}
	if p.Tokens == nil {
		p.Tokens = func([]state.TokenChange) {}
	}
	if p.LeaseEnded == nil {
		p.LeaseEnded = func(lease.ID) {}
	}
	if p.Metrics == nil {
		p.Metrics = NewMetrics(nil)
	}
	index, term := p.Machine.Applied()
	at := store.Stamp{Index: index, Term: term}
	if err := checkLog(p.Log, at); err != nil {
		return nil, err
	}
	p.Log.SetConfState(p.Machine.Members().ConfState())
	var core *Core
	err := catchRegression(func() (err error) {
		core, err = NewCore(CoreOptions{
			Self:          p.Member,
			ElectionTicks: int(o.Election / o.Heartbeat),
			PreVote:       o.PreVote,
			Applied:       index,
		}, logFromStamp{p.Log, index}, p.Logger)
		return err
	})
	if err != nil {
		return nil, err
	}
	r := &Replica{
		environment: environment{options: o, deps: p, log: p.Logger, metrics: p.Metrics},
		ids:         NewIDs(p.Member, time.Now()), inbox: newInbox(o.QueueBytes),
	}
	r.view.Store(p.Machine.View())
	r.commit.Store(core.commit)
	r.applied.Store(index)
	r.metrics.applied.Set(float64(index))
	r.metrics.committed.Set(float64(core.commit))
	r.leadership.Store(&leadership{term: core.term})
	r.loop = newLoop(r, core)
	r.inbox.rounds = newRounds(r.loop)
	r.appender = newAppender(&r.environment, r.inbox)
	r.flusher = newFlusher(&r.environment, r.view.Load(), r.appender.runOnLog)
	r.applier = newApplier(&r.environment, &r.published, r.inbox, r.flusher, &r.loop.waits)
	r.appender.applier = r.applier
	return r, nil
}

// View returns the state after the last applied batch.
func (r *Replica) View() *state.View { return r.view.Load() }

func (r *Replica) wakeLoop() { r.inbox.signal() }

// Status returns the member's leader, term and progress.
func (r *Replica) Status() Status {
	s := r.leadership.Load()
	return Status{
		Member: r.deps.Member, Leader: s.leader, Term: s.term, State: s.state,
		Commit: r.commit.Load(), Applied: r.applied.Load(), Stored: r.flusher.stored.Load(),
	}
}

// hangGrace is how long Run waits for its goroutines after a disk has failed.
const hangGrace = 2 * time.Second

// Run keeps the replica going until ctx ends or a disk fails. It may be called once. When
// ctx ends, Run applies and flushes what is committed, and waiting callers get
// ErrStopped. After an error nothing more is acknowledged; a goroutine may then still
// hang in the disk that failed, and the process is expected to end.
func (r *Replica) Run(ctx context.Context) error {
	if r.ran.Swap(true) {
		panic("replica: Run called twice")
	}
	// The loop is stopped first: the others finish what it has handed out.
	stages := []stage{r.loop, r.applier, r.flusher, r.appender}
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
	r.inbox.close() // nobody is answered after this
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
	run() error // returns after stop, with all work done; after abort, at once; or when it fails
	stop()
	abort()
}

// abandon ends all stages without finishing their work.
func (r *Replica) abandon(stages []stage, ended []chan struct{}) {
	for _, s := range stages {
		s.abort()
	}
	var all sync.WaitGroup
	done := make(chan struct{})
	for _, end := range ended {
		all.Go(func() { <-end })
	}
	go func() { all.Wait(); close(done) }()
	select {
	case <-done:
	case <-time.After(hangGrace):
		r.log.Error("the disk does not answer; not waiting for it", sd.Message(sd.MessageDisk))
	}
}
