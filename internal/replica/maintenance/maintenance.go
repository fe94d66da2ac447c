// Package maintenance runs a member's background tasks.
//
// The leader sets the cluster version, ends a completed downgrade, and checks the members' data for
// corruption. Every member reports CORRUPT alarms, monitors its quotas, disarms its NOSPACE alarm
// when there is space again, and defragments its database, one member at a time. The package also
// detects members whose data has diverged, at startup and afterward (HistoryWatch), and verifies
// the data that a member has copied from another one (VerifyCopy).
// It clears lease checkpoints that etcd could misread, and warns of unsafe etcd versions.
//
// The package changes replicated state only by proposing commands. It reaches other members through
// the Others interface.
package maintenance

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/health"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
)

// Member is the interface to this member's replica. All methods must be safe for concurrent use.
type Member interface {
	View() *state.View
	// MetadataChanged returns a channel that is closed when the term, membership or alarms of View next change.
	MetadataChanged() <-chan struct{}
	Status() replica.Status
	// Propose appends a command to the Raft log and returns when it is applied.
	Propose(ctx context.Context, request *state.Request, raw []byte) (any, error)
	// Barrier returns when View includes every write acknowledged before the call.
	Barrier(ctx context.Context) error
	// Flush returns when the rows of View are on disk.
	Flush(ctx context.Context) error
}

// Others sends requests to other members, using whichever of a member's URLs responds. Calls for
// different members run concurrently, and must return when ctx is done. An error need not name the
// member that was asked.
type Others interface {
	// Version returns the server version that the member reports.
	Version(ctx context.Context, m member.Member) (string, error)
	// HashKV returns the member's hash at a revision. The error wraps mvcc.ErrFuture if the member
	// has not reached the revision, and mvcc.ErrCompacted if it has compacted it.
	HashKV(ctx context.Context, m member.Member, rev int64) (member.Hash, error)
	// Report returns the cluster information of the server at the member's URLs. That server may
	// belong to another cluster.
	Report(ctx context.Context, m member.Member) (member.Report, error)
	// Barrier returns nil when the member has applied everything that was committed before the
	// call.
	Barrier(ctx context.Context, m member.Member) error
}

// Options configures the background tasks. A zero field takes the default given in its comment, or
// disables the task where the comment says so.
type Options struct {
	Version          string        // server version that this member reports; default state.ClusterVersion
	VersionInterval  time.Duration // interval between checks of the members' versions; default 4 s
	DowngradeCheck   time.Duration // interval between checks for a completed downgrade; default 5 s
	CorruptCheck     time.Duration // interval between periodic corruption checks; 0 disables them
	CompactHashCheck time.Duration // interval between comparisons of compaction hashes; 0 disables them
	VersionTimeout   time.Duration // timeout for another member's version; default 2 s
	HashTimeout      time.Duration // timeout for another member's hash, which may read all its data; default 30 s
	RequestTimeout   time.Duration // timeout for proposals and barriers; default 7 s

	LeaseCheckpoints bool // lease checkpoints are enabled; otherwise the leader clears those that it finds

	QuotaBytes        int64         // quota for Space.Used; 0 or less means no quota
	IndexQuotaBytes   int64         // quota for the memory of the index; 0 means no quota
	ManualDisarm      bool          // the NOSPACE alarm stays until an operator disarms it
	SpaceInterval     time.Duration // interval between quota checks; default 1 s
	DefragFreePercent int           // defragment when this percentage of the file is free; 0 disables it
	DefragFreeBytes   int64         // and when at least this many bytes are free
	DefragInterval    time.Duration // interval between checks of the free space; default 1 min
}

func (o *Options) complete() error {
	o.VersionInterval = cmp.Or(o.VersionInterval, 4*time.Second)
	o.DowngradeCheck = cmp.Or(o.DowngradeCheck, 5*time.Second)
	o.VersionTimeout = cmp.Or(o.VersionTimeout, 2*time.Second)
	o.HashTimeout = cmp.Or(o.HashTimeout, 30*time.Second)
	o.RequestTimeout = cmp.Or(o.RequestTimeout, 7*time.Second)
	o.SpaceInterval = cmp.Or(o.SpaceInterval, time.Second)
	o.DefragInterval = cmp.Or(o.DefragInterval, time.Minute)
	o.Version = cmp.Or(o.Version, state.ClusterVersion.String())
	if _, err := parseServerVersion(o.Version); err != nil {
		return err
	}
	shortestInterval := min(o.VersionInterval, o.DowngradeCheck, o.CorruptCheck, o.CompactHashCheck, o.SpaceInterval, o.DefragInterval)
	shortestTimeout := min(o.VersionTimeout, o.HashTimeout, o.RequestTimeout)
	if shortestInterval < 0 || shortestTimeout < 0 {
		return errors.New("an interval or timeout is negative")
	}
	return nil
}

// Dependencies holds what a Manager needs from its caller.
type Dependencies struct {
	Member  Member
	Others  Others
	ID      member.ID // this member's ID
	Cluster member.ClusterID
	// History returns this member's history. If it is nil, histories are not compared.
	History func() member.History
	// Programs tells which members run etcd. If it is nil, no member's program is known.
	Programs Programs
	// Corrupt is called whenever the set of members with a CORRUPT alarm changes. ID 0 stands for
	// the whole cluster, and an empty list means that no alarm remains. It must not block. It may
	// be nil.
	Corrupt func(members []member.ID)
	// Promote proposes the promotion of this member from learner to voter. It is called once the
	// member is fit to vote. If it is nil, the member stays a learner until an operator promotes it.
	Promote func(ctx context.Context) error
	// Joined is called once, when this member has joined the cluster and, if Promote is set, has
	// become a voter. It may be nil.
	Joined func()
	// CopyMarker is the path of the file that MarkCopy writes.
	CopyMarker string
	// Space returns the database's space usage. If it is nil, quota checks and automatic
	// defragmentation are disabled, and the four functions below may also be nil.
	Space func() Space
	// Filled is called when the Fill level changes. It must not block.
	Filled func(fill Fill, used Usage)
	// CheckDiskSpace returns an error if the disk has no space for a database copy of the given
	// size. Defragment makes such a copy and replaces the database with it.
	CheckDiskSpace func(bytes int64) error
	Defragment     func(ctx context.Context) error
	// Renew renews a lease at the current leader. The error wraps lease.ErrNotFound if the lease
	// does not exist.
	Renew func(ctx context.Context, id lease.ID) error

	Notices  *health.Board         // nil discards notices
	Logger   *slog.Logger          // nil disables logging
	Registry prometheus.Registerer // nil disables metrics
}

// Manager runs a member's background tasks.
type Manager struct {
	env          env
	versions     *versionTracker
	checks       *corruptionChecker
	quotas       *quotaMonitor
	defragmenter *defragmenter
	comparisons  comparisons
	agreed       chan struct{} // closed when the cluster has a version
}

// env holds the dependencies and options that each task gets. It is immutable.
type env struct {
	Dependencies
	options Options
	marker  *copyMarker
}

// New creates a Manager. Call Run to start it.
func New(o Options, deps Dependencies) (*Manager, error) {
	if err := o.complete(); err != nil {
		return nil, fmt.Errorf("maintenance: %w", err)
	}
	deps.Logger = cmp.Or(deps.Logger, slog.New(slog.DiscardHandler)).With("local-member-id", deps.ID.String())
	if deps.History == nil {
		deps.History = func() member.History { return member.History{} }
	}
	if deps.Programs == nil {
		deps.Programs = func(member.ID) (member.Program, bool) { return member.Program{}, false }
	}
	if deps.Corrupt == nil {
		deps.Corrupt = func([]member.ID) {}
	}
	e := env{deps, o, readCopyMarker(deps.CopyMarker)}
	m := &Manager{
		env: e, checks: newCorruptionChecker(e), quotas: newQuotaMonitor(e), defragmenter: newDefragmenter(e),
		agreed: make(chan struct{}),
	}
	m.versions = &versionTracker{
		env: e, nudged: make(chan struct{}, 1),
		agree: sync.OnceFunc(func() { close(m.agreed) }), logged: logOnce{},
	}
	return m, nil
}

// Nudge makes the leader check the cluster version now, instead of at its next interval. It is safe
// for concurrent use.
func (m *Manager) Nudge() {
	select {
	case m.versions.nudged <- struct{}{}:
	default: // a wakeup is already pending
	}
}

// Agreed returns a channel that Run closes when the cluster has a version. Until then, members may
// not support parts of the API.
func (m *Manager) Agreed() <-chan struct{} { return m.agreed }

// Run runs the tasks until ctx is done, and then returns nil. It must be called only once. Failures
// are logged and retried.
func (m *Manager) Run(ctx context.Context) error {
	e := m.env
	m.versions.seen = e.Member.View().Members.ClusterVersion()
	if m.versions.seen.Known() { // Check before the tasks start, because they may set the version.
		m.versions.agree()
	}
	tasks := []func(context.Context){m.versions.run, m.versions.runDowngrades, m.observe, m.runVerification, e.watchMixedCluster}
	if e.options.CorruptCheck > 0 {
		e.Logger.Info("enabled corruption checking", "interval", e.options.CorruptCheck)
		tasks = append(tasks, m.checks.runPeriodic)
	}
	if e.options.CompactHashCheck > 0 {
		e.Logger.Info("enabled compaction hash checking", "interval", e.options.CompactHashCheck)
		tasks = append(tasks, m.checks.runCompactions)
	}
	if e.Space != nil {
		tasks = append(tasks, m.quotas.run)
		if e.options.DefragFreePercent > 0 {
			tasks = append(tasks, m.defragmenter.run)
		}
	}
	var all sync.WaitGroup
	for _, run := range tasks {
		all.Go(func() { run(ctx) })
	}
	all.Wait()
	return nil
}

// observe reports changes to alarms and to the cluster version.
func (m *Manager) observe(ctx context.Context) {
	for {
		changed := m.env.Member.MetadataChanged()
		v := m.env.Member.View()
		m.checks.observe(v)
		m.versions.observe(v)
		select {
		case <-ctx.Done():
			return
		case <-changed:
		}
	}
}

// leading returns the current term if this member is the leader and has applied an entry of that
// term, so that its view is up to date. Otherwise it returns 0.
func (e *env) leading() uint64 {
	s := e.Member.Status()
	if !s.Leading() || e.Member.View().Term != s.Term {
		return 0
	}
	return s.Term
}

// others returns the members other than self that have a peer URL, including learners.
func others(all []member.Member, self member.ID) []member.Member {
	var others []member.Member
	for _, m := range all {
		if m.ID != self && len(m.PeerURLs) > 0 {
			others = append(others, m)
		}
	}
	return others
}

func contains(members []member.Member, id member.ID) bool {
	return slices.ContainsFunc(members, func(m member.Member) bool { return m.ID == id })
}

// isQuorum reports whether some includes a quorum of the voters among members.
func isQuorum(some, members []member.Member) bool {
	return member.FormQuorum(members, func(m member.Member) bool { return contains(some, m.ID) })
}

// namesOf lists the members for a message.
func namesOf(members ...member.Member) string {
	var names []string
	for _, m := range members {
		names = append(names, cmp.Or(m.Name, m.ID.String()))
	}
	return strings.Join(names, ", ")
}

func (e *env) propose(ctx context.Context, r *state.Request) error {
	ctx, cancel := context.WithTimeout(ctx, e.options.RequestTimeout)
	defer cancel()
	_, err := e.Member.Propose(ctx, r, nil)
	return err
}
