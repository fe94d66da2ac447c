// Package bootstrap initializes or opens a member's data directory. It returns a WAL, a database
// and a state machine that are consistent with each other, or an error that explains why they are
// not.
//
// Open runs once, before the rest of the server starts, and the package keeps no state afterward.
// It does not modify a directory that it rejects. DESIGN.md describes recovery from an interrupted
// start.
package bootstrap

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"time"

	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
)

var (
	// ErrNotAMember means that the directory is in use for something other than a member.
	ErrNotAMember = errors.New("not a member's data directory")
	// ErrInconsistent means that the WAL and the database do not match.
	ErrInconsistent = errors.New("the WAL and the database do not match")
	// ErrCluster means that the options describe no cluster that this member can bootstrap or join.
	// Retrying with the same options cannot succeed. Nothing has been written.
	ErrCluster = errors.New("the initial cluster cannot be used")
	// ErrElsewhere means that other initial members belong to a different cluster. They may be
	// about to leave it, so a later retry can succeed.
	ErrElsewhere = errors.New("the other members are in another cluster")
	// ErrVersion means that another version wrote the database in a format that this version does
	// not support.
	ErrVersion = errors.New("unsupported database format")
)

// Seed is one member of the initial cluster.
type Seed struct {
	Name     string   `json:"name"`
	PeerURLs []string `json:"peer-urls"`
}

// Options specifies the member's directories and, for a first start, its identity.
type Options struct {
	DataDir string
	WALDir  string // defaults to <DataDir>/member/wal

	Name       string
	Cluster    []Seed   // the initial cluster, including this member
	Advertised []string // this member's advertised peer URLs
	Token      string
	Existing   bool      // join a cluster that is already running
	SRV        SRV       // replaces Cluster
	Discovery  Discovery // replaces Cluster and Token

	// ForceNew turns the existing data into a single-member cluster. ForceNew applies only once. To
	// apply it again, first open the member with ForceNew unset.
	ForceNew bool
	// KeepOtherFiles lets a restore use a data directory that contains unrelated files.
	KeepOtherFiles bool

	// Spares means that the cluster may have spare members, which can raise its number of learners
	// above max-learners.
	Spares bool

	// CheckBootstrap, if not nil, can reject the first start of an initial member before anything is written.
	// isLate asks the other initial members whether their cluster has already begun to serve.
	CheckBootstrap func(ctx context.Context, isLate func() bool) error

	// Peers queries the other members. If it is nil, they are treated as unreachable.
	Peers Peers
	// RequestTimeout limits a version request to another member. The default is 7 s.
	RequestTimeout time.Duration

	Store   store.Options
	Log     wal.Options
	Machine state.Options

	// DefragmentFrom is the number of free bytes at which Open defragments the database. Zero
	// disables defragmentation.
	DefragmentFrom int64

	// SaveIndexFrom is the minimum number of keys for which the key index is saved at shutdown. The
	// default is 100,000.
	SaveIndexFrom int

	// Resolver looks up hosts and SRV records. If it is nil, the system resolver is used.
	Resolver Resolver

	Logger *slog.Logger // nil disables logging
	// Progress, if not nil, receives a description of the current step for display to the operator.
	Progress func(status string)

	log    string // the WAL directory, set by resolvePaths
	member string // the member directory, set if DropPrivileges changed into it
}

func (o *Options) complete() {
	o.Logger = cmp.Or(o.Logger, slog.New(slog.DiscardHandler))
	if o.Progress == nil {
		o.Progress = func(string) {}
	}
	o.Resolver = cmp.Or[Resolver](o.Resolver, net.DefaultResolver)
	o.Peers = cmp.Or[Peers](o.Peers, noPeers{})
	o.RequestTimeout = cmp.Or(o.RequestTimeout, requestTimeout)
	o.Log.Logger = o.Logger
	o.Store.Logger = o.Logger
}

// Member is an open member. The caller of Open must close it.
type Member struct {
	ID      member.ID
	Cluster member.ClusterID
	New     bool // this is the member's first start
	// Bootstrapping is true if the WAL has only the bootstrap entries, which add the initial members. No
	// leader has replicated to this member yet.
	Bootstrapping bool
	// Restored is true if the member is Bootstrapping and its database was restored from a snapshot or a backup.
	Restored bool
	Origin   member.Position // the cluster's initial state, if known
	// Remotes lists the members of a cluster that this member has just joined, including itself.
	// The transport needs them to respond before the membership has been replicated. It is empty
	// once the WAL has entries.
	Remotes []member.Member
	Log     *wal.Log
	Store   *store.File
	Machine *state.Machine
	SnapDir string // directory for Raft snapshots
	lock    *datadir.Lock
	machine state.Options
	log     *slog.Logger

	paths         Paths
	saveIndexFrom int

	forcedOut  []member.ID // the members that forceNew has removed
	forcedView member.View // the membership without them
}

// Close closes the files and unlocks the directory.
func (m *Member) Close() error {
	err := errors.Join(m.Log.Close(), m.Store.Close())
	return errors.Join(err, m.lock.Release())
}

// Open locks the data directory and opens the member in it, or initializes a new member if the
// directory is empty. With discovery, Open blocks until all initial members have registered. It
// checks for cancellation of ctx between steps.
func Open(ctx context.Context, o Options) (_ *Member, err error) {
	o.complete()
	defer func() { err = datadir.Explain(err) }()
	kind, err := datadir.Identify(o.DataDir)
	if err != nil {
		return nil, err
	}
	if kind == datadir.Proxy {
		return nil, fmt.Errorf("%s contains the state of a proxy: %w; give the member its own directory", o.DataDir, ErrNotAMember)
	}
	old, err := hasWAL(o.Paths().Log)
	if err != nil {
		return nil, err
	}
	var ident *identity
	if !old {
		if ident, err = o.identifyNew(ctx); err != nil {
			return nil, err
		}
	}
	if err := o.Paths().makeDirs(o.Logger); err != nil {
		return nil, err
	}
	lock, err := datadir.Acquire(o.Paths().Own)
	if err != nil {
		return nil, err
	}
	m := &Member{SnapDir: o.Paths().Snap, lock: lock, paths: o.Paths(), saveIndexFrom: o.SaveIndexFrom}
	stateAtStart := fileState(m.paths.Database)
	defer func() {
		if err != nil {
			m.abandon()
		}
	}()
	if err := errors.Join(o.Paths().removeTemp(), o.forceOnce()); err != nil {
		return nil, err
	}
	// Another process may have created the WAL before we took the lock.
	if old, err = hasWAL(o.Paths().Log); err != nil {
		return nil, err
	}
	if old {
		err = m.reopen(ctx, &o)
	} else {
		o.Progress("creating the WAL and the database")
		err = m.create(ctx, &o, ident)
	}
	if err == nil {
		err = o.recordForced()
	}
	if err != nil {
		return nil, err
	}
	if err := m.loadMachine(ctx, &o, stateAtStart); err != nil {
		return nil, err
	}
	m.warnOfStaleOptions(&o)
	return m, m.checkMembers(&o)
}

// identifyNew determines the identity of a member that has no WAL, and applies CheckBootstrap.
func (o *Options) identifyNew(ctx context.Context) (*identity, error) {
	ident, err := candidate{o}.identify(ctx)
	if err == nil && len(ident.changes) > 0 && o.CheckBootstrap != nil {
		err = o.CheckBootstrap(ctx, func() bool { return o.peerQuery().hasBegun(ctx, ident) })
	}
	return ident, err
}

// abandon closes whatever a failed Open has opened. It ignores errors because Open reports the
// original one.
func (m *Member) abandon() {
	if m.Log != nil {
		m.Log.Close() //nolint:errcheck // see above
	}
	if m.Store != nil {
		m.Store.Close() //nolint:errcheck // see above
	}
	m.lock.Release() //nolint:errcheck // see above
}
