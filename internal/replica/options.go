package replica

import (
	"cmp"
	"errors"
	"log/slog"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
)

// Options configures a replica. A zero field takes the default given in its comment.
type Options struct {
	Heartbeat       time.Duration // heartbeat interval and length of a Raft tick; default 100 ms
	Election        time.Duration // election timeout; default 1 s
	PreVote         bool          // run a pre-vote phase before each election
	MaxRequestBytes int           // maximum size of an encoded command; default 1.5 MiB

	FlushInterval time.Duration // how long rows wait for a commit to the store; default 100 ms
	FlushBytes    int           // pending bytes that trigger an early commit (see minFlushRows); default 4 MiB
	PendingBytes  int           // pending bytes at which the applier blocks; default 64 MiB
	// MaxFlushDelay is how long a small commit may be postponed while rows keep arriving. By default, none is.
	MaxFlushDelay time.Duration

	QueueBytes int // limit on pending proposals, and separately on queued entries from peers; default 512 MiB

	SnapshotCount  uint64 // entries between Raft snapshots; default 10,000
	CatchupEntries uint64 // applied entries kept in memory for slow followers; default 5000
	// SendingBytes returns the memory that is available for the entries that are kept for the receiver of
	// a snapshot. It must not block. If it is nil, only the snapshot's size limits those entries.
	SendingBytes func() int64
	// CatchupBytes is the approximate size limit of the entries kept for slow followers. A Raft
	// snapshot is also saved when the entries since the last one exceed it. The default is 512 MiB.
	CatchupBytes int
	MaxSnapshots int // .snap files to keep; default 5; negative keeps all
	MaxSegments  int // WAL files to keep once a snapshot covers them; default 5; negative keeps all

	CompactionBatch int           // records removed per step; default 1000
	CompactionPause time.Duration // pause between steps; default 10 ms
	Retention       Retention     // auto-compaction; disabled by default

	LeaseCheckpoints bool // the leader periodically writes remaining lease TTLs to the Raft log
	RevokesFirst     bool // accept lease revocations even when the apply backlog rejects other proposals
	CampaignLate     bool // give the other voters one election timeout to win first; requires PreVote
	AdvanceTicks     bool // shorten the first election timeout if other members are up

	SlowApply time.Duration // warn about entries that take longer than this to apply; default 100 ms
}

const queueBytes = 512 << 20 // default of Options.QueueBytes

const (
	defaultCompactionBatch = 1000
	defaultCompactionPause = 10 * time.Millisecond
)

// Complete fills in the defaults and returns all validation errors.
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
	o.CatchupBytes = cmp.Or(o.CatchupBytes, 512<<20)
	o.MaxSnapshots = cmp.Or(o.MaxSnapshots, 5)
	o.MaxSegments = cmp.Or(o.MaxSegments, 5)
	o.CompactionBatch = cmp.Or(o.CompactionBatch, defaultCompactionBatch)
	o.CompactionPause = cmp.Or(o.CompactionPause, defaultCompactionPause)
	o.SlowApply = cmp.Or(o.SlowApply, 100*time.Millisecond)
	var errs []error
	for _, f := range []struct {
		wrong bool
		text  string
	}{
		{o.Heartbeat < time.Millisecond, "the heartbeat interval must be at least 1 ms"},
		{o.Election < 5*o.Heartbeat, "the election timeout must be at least 5 heartbeat intervals"},
		{o.MaxRequestBytes < 0, "the maximum request size is negative"},
		{o.FlushInterval < 0, "the flush interval is negative"},
		{o.FlushBytes < 0 || o.PendingBytes < o.FlushBytes, "the flush size is negative or exceeds the limit on pending bytes"},
		{o.CompactionBatch < 0, "the compaction batch size is negative"},
		{o.CompactionPause < 0, "the compaction pause is negative"},
		{o.Retention.Window < 0 || o.Retention.Revisions < 0, "the retention is negative"},
		{o.Retention.Window > 0 && o.Retention.Revisions > 0, "the retention specifies both a duration and a number of revisions"},
	} {
		if f.wrong {
			errs = append(errs, errors.New(f.text))
		}
	}
	return errors.Join(errs...)
}

// requestTimeout returns how long a proposal or read may wait for its result.
func (o *Options) requestTimeout() time.Duration { return 5*time.Second + 2*o.Election }

// Dependencies holds what a replica needs from its caller. The replica owns WAL, Store and Machine
// while Run is running. The caller opens WAL and Store, and closes them after Run returns.
type Dependencies struct {
	Member  uint64         // this member's ID
	WAL     *wal.Log       // open; its entries reach at least the store's consistent index
	Store   *store.File    // open
	Machine *state.Machine // loaded from Store
	SnapDir string         // directory for .snap files
	// SampleFile keeps the age of revisions for auto-compaction across restarts. It may be empty.
	SampleFile string

	// Send sends messages to other members. The loop and the appender call it concurrently. It must
	// not block, and drops messages that it cannot send. It may be nil if there are no other
	// members.
	Send func([]*raftpb.Message)
	// SendSnapshot sends the message m, followed by a copy of the store, to another member. It
	// takes ownership of image. It must not block, and must report the result with
	// Replica.SnapshotSent. It may be nil if there are no other members.
	SendSnapshot func(m *raftpb.Message, image *store.Copy)
	// Members is called after every membership change, once View includes the change and before
	// raft knows about it. It must not block. It may be nil.
	Members func(member.View)
	// Connected returns the number of other members that are connected. It may be nil.
	Connected func() int
	// Linked reports whether a member has been connected continuously since the given time. It must not
	// block. It may be nil.
	Linked func(id member.ID, since time.Time) bool
	// AllowCheckpoints reports whether lease checkpoints may be written in a cluster with these
	// members. It must not block. If it is nil, only Options.LeaseCheckpoints decides.
	AllowCheckpoints func(member.View) bool
	// Load loads a state machine from a database that another member has sent. After Load returns,
	// that database replaces the contents of Store before the new machine reads any more rows.
	Load func(open func() (store.Reader, error)) (*state.Machine, error)
	// Replaced is called after a snapshot from another member has replaced the view. No events are
	// published for the changes between the old view and the new one. It must not block. It may be
	// nil.
	Replaced func()
	// Tokens is called with the auth tokens that a batch or a snapshot has created or revoked, before
	// the resulting view is published. It must not block. It may be nil.
	Tokens func([]state.TokenChange)
	// LeaseEnded is called for each revoked lease, before the view without that lease is published.
	// It must not block. It may be nil.
	LeaseEnded func(lease.ID)
	// Publish is called with the events up to revision rev, in order, after the view that includes
	// them has become current. It must not block. It may be nil.
	Publish func(view *mvcc.View, rev int64, events []*mvcc.Event)

	Logger  *slog.Logger // nil disables logging
	Metrics *Metrics     // nil disables metrics
}

// complete sets defaults for the fields that may be nil.
func (d *Dependencies) complete() {
	if d.Logger == nil {
		d.Logger = slog.New(slog.DiscardHandler)
	}
	if d.Send == nil {
		d.Send = func([]*raftpb.Message) {}
	}
	if d.Publish == nil {
		d.Publish = func(*mvcc.View, int64, []*mvcc.Event) {}
	}
	if d.SendSnapshot == nil {
		d.SendSnapshot = func(_ *raftpb.Message, image *store.Copy) { image.Close() }
	}
	if d.Members == nil {
		d.Members = func(member.View) {}
	}
	if d.Connected == nil {
		d.Connected = func() int { return 0 }
	}
	if d.Linked == nil {
		d.Linked = func(member.ID, time.Time) bool { return true }
	}
	if d.AllowCheckpoints == nil {
		d.AllowCheckpoints = func(member.View) bool { return true }
	}
	if d.Replaced == nil {
		d.Replaced = func() {}
	}
	if d.Tokens == nil {
		d.Tokens = func([]state.TokenChange) {}
	}
	if d.LeaseEnded == nil {
		d.LeaseEnded = func(lease.ID) {}
	}
	if d.Metrics == nil {
		d.Metrics = NewMetrics(nil)
	}
}
