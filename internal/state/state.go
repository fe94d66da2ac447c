// Package state implements the replicated state machine. It applies the commands of the Raft log,
// in order, to the keyspace, leases, users, members and alarms. Each command produces a reply for
// the caller, events for watchers, and rows for the store.
//
// The result depends only on the machine and the entry, so all members that apply the same log
// reach the same state. One goroutine, the applier, owns a Machine, and any goroutine may read its
// Views. The package does not talk to clients, write to disk or read a clock.
package state

import (
	"errors"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/auth"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
)

var (
	// ErrKeyNotFound is returned for a put with ignore_value or ignore_lease if the key does not
	// exist.
	ErrKeyNotFound = errors.New("key not found")
	// ErrNoSpace is returned while a NOSPACE alarm is active.
	ErrNoSpace = errors.New("database space exceeded")
	// ErrCorrupt is returned while a CORRUPT alarm is active.
	ErrCorrupt = errors.New("corrupt cluster")
)

// ErrUnknownMember indicates that an entry was proposed by a member that this machine does not
// know, so its member list has diverged from the rest of the cluster.
var ErrUnknownMember = errors.New("the member lists differ")

// UnknownCommandError indicates that this version cannot apply an entry. The process must stop,
// because skipping the entry would make its state diverge from the other members.
type UnknownCommandError struct {
	Index  uint64
	Reason string
}

func (e *UnknownCommandError) Error() string {
	return fmt.Sprintf("log entry %d cannot be applied: %s; start a version that supports this entry on this data directory",
		e.Index, e.Reason)
}

// Options holds the local settings of a machine. Do not add a setting that affects the outcome of
// an entry. Instead, the proposer must make the decision and record it in the entry.
type Options struct {
	Keys mvcc.Options // trades memory for speed; affects no outcome
	// MinLeaseTTL and MaxLearners apply only to entries from etcd and to stored entries from kvd up to 1.8, which
	// leave the decision to each member. See "Local settings" in DESIGN.md.
	MinLeaseTTL int64 // shorter TTLs are raised to this many seconds; default 1
	MaxLearners int   // default 1; negative allows no learners
}

// Machine is the replicated state of the cluster as of the last applied Raft log entry: the
// keyspace, leases, users, members and alarms.
//
// Ownership: one goroutine, the applier, calls all its methods. Other goroutines read the immutable
// Views that the applier publishes. A Machine never writes to disk, starts a goroutine or reads a
// clock. Its owner drives it through this cycle:
//
//  1. Apply executes an entry in memory, and adds the resulting rows to the current batch.
//  2. View captures the new state for readers.
//  3. TakeBatch hands over the rows. The owner commits them atomically with the consistent index of
//     the last entry that they cover.
//  4. MarkStored reports that the commit is durable, which allows the values to be evicted from
//     memory.
//
// Between entries, the owner also calls Sweep, Tidy, PendingHash and FinishHash. Members do so at
// different times, so no outcome may depend on them.
//
// A Machine is usable from Load until one of two things happens. If Apply returns an Outcome with
// Fatal set, the entry may be partly applied, and the member must stop. If a snapshot replaces the
// database, the owner calls InvalidateViews and continues with a newly loaded Machine.
//
// Invariants:
//
//   - Entries are applied in order and without gaps. A rejected entry still advances the applied
//     index.
//   - The state depends only on the entries, except for the legacy entries that Options describes.
//     It never depends on map iteration order or on Entry.NeedReply.
//   - A command is fully checked before it changes anything, so nothing is ever rolled back. An
//     Outcome with Err set means that the replicated state is unchanged.
//   - A batch holds the rows of whole entries. After a crash, Load therefore restores the state at
//     the consistent index, and replaying the log from there reproduces the rest.
//   - A key's record determines its lease. The attachments in leases are derived from the records
//     and are not stored. They may still include bulk-deleted keys, which leaseKeys filters out.
type Machine struct {
	options Options
	keys    *mvcc.Keyspace
	leases  *lease.Leases
	users   *auth.Users
	members *member.Members
	alarms  []Alarm // sorted by type, then member; copied on write
	batch   *store.Batch
	applied uint64
	term    uint64
	counts  Counts
	reads   *readCounts

	allowance readAllowance // of the running transaction; stored here to avoid an allocation
}

// Entry is a decoded Raft log entry. An Entry with neither Request nor Change is the empty entry
// with which a new leader begins its term.
type Entry struct {
	Index, Term uint64
	Request     *Request
	Change      *raftpb.ConfChange
	NeedReply   bool // a caller waits for the reply
}

// Outcome is the result of an entry.
type Outcome struct {
	Reply    any                // one of this package's reply types; nil if Err is set
	Err      error              // the command was rejected and changed nothing
	Fatal    error              // the member must stop before it applies anything else
	Revision int64              // the revision of Events
	Events   []*mvcc.Event      // key changes, in order; one event may cover many keys (mvcc.Event.Len)
	Change   *raftpb.ConfChange // for Raft; the node ID is 0 if the change was rejected
	Leases   []LeaseChange      // for the leader, which keeps the deadlines
	Tokens   []TokenChange      // for the component that checks tokens
	// AfterSweep indicates that the reply must be withheld until the compaction's removals are
	// complete and on disk.
	AfterSweep bool
}

// LeaseChange reports that a lease was granted, revoked or checkpointed.
type LeaseChange struct {
	Lease lease.Lease
	Ended bool
}

// TokenChange reports that a token was issued to a user. An empty Token invalidates all tokens of
// the user. If User is also empty, it invalidates the tokens of all users.
type TokenChange struct{ User, Token string }

// Load reads a machine from r. The rows function opens further readers, which must show the same
// state as r. The caller may pass a key index that it has already loaded in parallel. Otherwise
// Load builds the index itself.
func Load(r store.Reader, rows mvcc.OpenReader, o Options, preloaded ...*mvcc.LoadedIndex) (_ *Machine, err error) {
	defer store.Catch(&err)
	m := &Machine{options: o, batch: &store.Batch{}, reads: &readCounts{}}
	switch n := m.options.MaxLearners; {
	case n == 0:
		m.options.MaxLearners = member.DefaultMaxLearners
	case n < 0:
		m.options.MaxLearners = 0
	}
	m.users, err = auth.Load(r)
	if err != nil {
		return nil, fmt.Errorf("load users: %w", err)
	}
	m.users.Begin(m.batch)
	m.members, err = member.Load(r)
	if err != nil {
		return nil, fmt.Errorf("load members: %w", err)
	}
	m.alarms, err = loadAlarms(r)
	if err != nil {
		return nil, fmt.Errorf("load alarms: %w", err)
	}
	m.leases, err = lease.Load(r)
	if err != nil {
		return nil, fmt.Errorf("load leases: %w", err)
	}
	// As in etcd, a key whose lease does not exist is left unattached.
	attach := func(key mvcc.Key, id int64) { m.leases.Attach(lease.ID(id), key) }
	if len(preloaded) > 0 {
		m.keys, err = mvcc.NewKeyspace(o.Keys, rows, r, attach, preloaded[0])
	} else {
		m.keys, err = mvcc.Load(o.Keys, rows, r, attach)
	}
	if err != nil {
		return nil, fmt.Errorf("load keys: %w", err)
	}
	m.keys.SetBatch(m.batch)
	consistent := r.ConsistentIndex()
	m.applied = consistent.Index
	m.term = consistent.Term
	return m, nil
}

// Applied returns the index and term of the last applied entry.
func (m *Machine) Applied() (index, term uint64) { return m.applied, m.term }

// Members returns the membership. The caller must not modify it.
func (m *Machine) Members() *member.Members { return m.members }

// TakeBatch returns the rows written since the last call, or nil if there are none.
func (m *Machine) TakeBatch() *store.Batch {
	if m.batch.Len() == 0 {
		return nil
	}
	taken := m.batch
	m.batch = taken.Next()
	m.keys.SetBatch(m.batch)
	return taken
}

// MarkStored records that the rows of all revisions up to rev are on disk.
func (m *Machine) MarkStored(rev int64) { m.keys.MarkStored(rev) }

// Revision returns the newest revision of the keyspace.
func (m *Machine) Revision() int64 { return m.keys.Revision() }

// Sweep does two kinds of deferred work, each for at most limit items. It finishes deleting
// bulk-deleted keys, which includes detaching them from their leases. It also removes the records
// that the last compaction made obsolete. It reports whether the compaction has more work. It
// removes nothing until the compaction's hash is complete, and at most maxRows rows from the store.
// No reply depends on when Sweep runs.
func (m *Machine) Sweep(limit, maxRows int) (more bool) {
	m.keys.Settle(limit, m.detach)
	return m.keys.Sweep(limit, maxRows)
}

// PendingHash returns the hasher of a compaction whose hash is due, or nil. The caller runs it in
// another goroutine and then passes it to FinishHash.
func (m *Machine) PendingHash() *mvcc.CompactionHasher { return m.keys.PendingHash() }

// SkipHash lets Sweep proceed without the hash of the last compaction. A member must not call it.
func (m *Machine) SkipHash() { m.keys.SkipHash() }

// FinishHash stores a completed hash.
func (m *Machine) FinishHash(h *mvcc.CompactionHasher) { m.keys.FinishHash(h) }

// Tidy keeps the value cache within its budget and the index small. It must be called regularly,
// and more often while it reports that it is busy.
func (m *Machine) Tidy() (isBusy bool) { return m.keys.Tidy() }

// InvalidateViews makes key reads on all existing views return mvcc.ErrViewTooOld. It is called
// when a machine that was loaded from another database replaces this one.
func (m *Machine) InvalidateViews() { m.keys.InvalidateViews() }

// Apply applies one entry. Entries must come in order and without a gap. Neither the machine nor the
// outcome keeps a reference to the messages of a Slot, so the caller may reuse it.
func (m *Machine) Apply(e Entry) Outcome {
	if e.Index != m.applied+1 {
		panic(fmt.Sprintf("state: entry %d does not follow entry %d", e.Index, m.applied))
	}
	m.applied = e.Index
	m.term = e.Term
	switch {
	case e.Change != nil:
		return m.applyConfChange(e.Change)
	case e.Request == nil:
		return Outcome{}
	}
	if err := m.checkAlarms(e.Request); err != nil {
		return Outcome{Err: err}
	}
	if err := m.checkPermission(e.Request); err != nil {
		return Outcome{Err: err}
	}
	return m.runCommand(e)
}

// runCommand dispatches a command. Range is checked first, as in etcd. The order matters because
// etcd up to 3.5 logs a request to expire v2 keys, and that request decodes as both a range and an
// empty put.
func (m *Machine) runCommand(e Entry) Outcome {
	switch r := e.Request; {
	case r.Range != nil:
		return m.rangeInLog(r.Range, e.NeedReply)
	case r.Put != nil:
		return m.put(r.Put)
	case r.Txn != nil:
		return m.txn(r.Txn, e.NeedReply)
	case r.DeleteRange != nil:
		return m.deleteRange(r.DeleteRange, e.NeedReply)
	case r.Compaction != nil:
		return m.compact(r.Compaction)
	case r.LeaseGrant != nil:
		return m.grant(r.LeaseGrant)
	case r.LeaseRevoke != nil:
		return m.revoke(r.LeaseRevoke)
	case r.LeaseCheckpoint != nil:
		return m.checkpoint(r.LeaseCheckpoint)
	case r.Alarm != nil:
		return m.alarm(r.Alarm)
	case r.ClusterVersionSet != nil:
		return m.setClusterVersion(e.Index, r.ClusterVersionSet)
	case r.ClusterMemberAttrSet != nil:
		return m.setAttributes(e.Index, r.ClusterMemberAttrSet)
	case r.DowngradeInfoSet != nil:
		return m.setDowngrade(r.DowngradeInfoSet)
	case r.DowngradeVersionTest != nil:
		return Outcome{Reply: m.emptyReply()}
	case r.Authenticate != nil:
		return m.authenticate(e.Index, r.Authenticate)
	default:
		if out, known := m.runAuthCommand(r); known {
			return out
		}
		return Outcome{Fatal: &UnknownCommandError{e.Index, "it contains a command that this version does not support"}}
	}
}

func (m *Machine) emptyReply() *EmptyReply { return &EmptyReply{Revision: m.keys.Revision()} }

// checkAlarms returns an error if an active alarm forbids the request. ErrCorrupt takes precedence
// over ErrNoSpace.
func (m *Machine) checkAlarms(r *Request) error {
	raised := func(kind pb.AlarmType) bool {
		return slices.ContainsFunc(m.alarms, func(a Alarm) bool { return a.Type == kind })
	}
	switch {
	case len(m.alarms) == 0:
		return nil
	case corruptForbids(r) && raised(pb.AlarmType_CORRUPT):
		return ErrCorrupt
	case Cost(r) > 0 && raised(pb.AlarmType_NOSPACE):
		return ErrNoSpace
	}
	return nil
}

func corruptForbids(r *Request) bool {
	return r.Put != nil || r.Txn != nil || r.DeleteRange != nil || r.Range != nil || r.Compaction != nil ||
		r.LeaseGrant != nil || r.LeaseRevoke != nil
}

// Estimates of the bytes that a request adds to the database. etcd uses the same values.
const (
	leaseCost   = 64
	keyOverhead = 256
)

// Cost estimates the bytes that r adds to the database. It returns 0 for requests that the quota
// never blocks.
func Cost(r *Request) int64 {
	switch {
	case r.Put != nil:
		return putCost(r.Put)
	case r.Txn != nil:
		return txnCost(r.Txn)
	case r.LeaseGrant != nil:
		return leaseCost
	default:
		return 0
	}
}

func putCost(r *pb.PutRequest) int64 { return keyOverhead + int64(len(r.Key)) + int64(len(r.Value)) }

func txnCost(r *pb.TxnRequest) int64 { return max(opsCost(r.Success), opsCost(r.Failure)) }

func opsCost(ops []*pb.RequestOp) (sum int64) {
	for _, op := range ops {
		switch o := op.Request.(type) {
		case *pb.RequestOp_RequestPut:
			if o.RequestPut != nil {
				sum += putCost(o.RequestPut)
			}
		case *pb.RequestOp_RequestTxn:
			if o.RequestTxn != nil {
				sum += txnCost(o.RequestTxn)
			}
		}
	}
	return sum
}
