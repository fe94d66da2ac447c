package bootstrap

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/replica/peer"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
)

// restoreSnapshot is the remedy for data of an old etcd that kvd cannot take over in place.
const restoreSnapshot = "start the etcd version that wrote this data, run 'etcdctl snapshot save', " +
	"and restore the snapshot into an empty directory on each member with 'kvd snapshot restore'"

// migration prepares the data that etcd 3.5 or older may have left. See "Data of etcd 3.5 and
// older" in DESIGN.md.
type migration struct {
	self          member.ID
	cluster       member.ClusterID
	bootstrapping bool // see Member.Bootstrapping
	wal           *wal.Log
	store         *store.File
}

// run rejects data and peers that kvd does not support, and then repairs the membership rows.
func (m migration) run(ctx context.Context, o *Options) error {
	var stored *member.Members
	var at store.ConsistentIndex
	var hasStorageVersion bool
	err := view(m.store, func(r store.Reader) (err error) {
		at = r.ConsistentIndex()
		hasStorageVersion = r.Value(store.Meta, []byte(state.StorageVersion)) != nil
		stored, err = member.Load(r)
		return err
	})
	if err != nil {
		return err
	}
	// A storage version proves nothing once the cluster has a version, because etcd 3.4 keeps the
	// storage version of a snapshot that it restores.
	isNew := hasStorageVersion && stored.ClusterVersion().Compare(oldestCluster) <= 0
	if isNew || stored.ClusterVersion().RowsAreReliable() {
		return nil
	}
	log, err := m.replayMembership(o, stored.View(), at.Index)
	if err != nil {
		return err
	}
	if err := m.checkSupported(ctx, o, &log); err != nil {
		return err
	}
	at, err = m.recordTerm(at)
	if err != nil {
		return err
	}
	switch {
	case !stored.ClusterVersion().Known() && !log.latest.ClusterVersion().Known():
		// The member is new or was just restored, so there is nothing to repair.
	case log.snapshotErr != nil:
		err = m.checkVotersWithoutSnapshot(o, stored.View(), at.Index, &log)
	default:
		err = m.repairMembership(o, stored, log.applied, at)
	}
	return err
}

// checkSupported rejects v2 data, the data of etcd 3.3 and older, and peers that run etcd 3.4 and
// older. If kvd has already run on this member, it rejects only v2 data that was written since.
func (m migration) checkSupported(ctx context.Context, o *Options, log *loggedMembership) error {
	if log.v2Err != nil {
		if log.v2Index >= log.migratedAt {
			return log.v2Err
		}
		o.Logger.Warn("ignoring v2 data from before this member was migrated", "error", log.v2Err)
	}
	if log.migratedAt > 0 {
		return nil
	}
	version := log.latest.ClusterVersion()
	start := m.wal.Start()
	// A snapshot record that lists the members rules out old data, because only kvd and etcd 3.5
	// and later write that list. Cluster version 3.0 is no sign of old data, because every cluster
	// can begin at that version.
	if version.Compare(oldestCluster) > 0 && version.Compare(oldestInPlace) < 0 && len(start.ConfState.GetVoters()) == 0 {
		return fmt.Errorf("%w: %s contains the data of etcd %d.%d, which can only be migrated with a snapshot; %s",
			ErrVersion, o.DataDir, version.Major, version.Minor, restoreSnapshot)
	}
	if o.ForceNew || m.bootstrapping || version.Compare(peer.OldestVersion) >= 0 {
		return nil
	}
	return m.checkPeerVersions(ctx, o, log.latest.Members())
}

// recordTerm stores the term of the consistent index, which etcd 3.4 omits or leaves outdated. A leader
// would otherwise send a snapshot with a wrong term, after which the follower's log never matches its
// own.
func (m migration) recordTerm(at store.ConsistentIndex) (store.ConsistentIndex, error) {
	if at.Index == 0 {
		return at, nil
	}
	term, err := m.wal.Term(at.Index)
	switch {
	case err != nil || term == at.Term:
	case term > member.BootstrapTerm:
		at.Term = term
		err = m.store.Commit(at)
	case at.Term != 0:
		// Do not record the bootstrap term, which would mark the database as just restored; see
		// Pairing.Mismatch. No member needs a snapshot at that term, because all initial members have
		// its entries.
		rows := &store.Batch{}
		rows.Delete(store.Meta, []byte("term"))
		at.Term = 0
		err = m.store.Commit(at, rows)
	}
	if err != nil {
		return at, fmt.Errorf("record the term of entry %d in the database: %w", at.Index, err)
	}
	return at, nil
}

// repairMembership corrects the membership rows in one commit, if they differ from the log.
func (m migration) repairMembership(o *Options, stored *member.Members, log member.View, at store.ConsistentIndex) error {
	rows := &store.Batch{}
	differences := stored.Repair(log, rows)
	if len(differences) == 0 {
		return nil
	}
	if err := m.store.Commit(at, rows); err != nil {
		return fmt.Errorf("repair the membership records: %w", err)
	}
	for _, difference := range differences {
		o.Logger.Info("corrected a membership record from the WAL", "correction", difference, "applied-index", at.Index)
	}
	return nil
}

// checkVotersWithoutSnapshot handles a .snap file that cannot be read, which makes a repair
// impossible. It accepts the rows if kvd has already run with them, or if they match the Raft
// configuration in the WAL.
func (m migration) checkVotersWithoutSnapshot(o *Options, stored member.View, applied uint64, log *loggedMembership) error {
	if log.migratedAt > 0 {
		return nil
	}
	votes, _, err := configuration(m.wal, m.wal.Start().ConfState, applied)
	if err != nil {
		return err
	}
	differs := func(row member.Member) bool {
		voter, known := votes[row.ID]
		return !known || voter == row.Learner
	}
	if len(votes) == 0 || len(votes) != len(stored.Members()) || slices.ContainsFunc(stored.Members(), differs) {
		remedy := restoreSnapshot
		if errors.Is(log.snapshotErr, fs.ErrNotExist) {
			remedy = "put the file back, or " + remedy
		}
		return fmt.Errorf("%w: the members in the database cannot be verified: %w; %s", ErrInconsistent, log.snapshotErr, remedy)
	}
	o.Logger.Warn("cannot check the Raft snapshot for keys of etcd's v2 API, which kvd does not migrate", "error", log.snapshotErr)
	return nil
}

// loggedMembership is the membership according to the WAL and the Raft snapshot at its start.
type loggedMembership struct {
	applied member.View // at the database's consistent index
	latest  member.View // after the last entry
	// migratedAt is the index of the last entry in which this member published its attributes. It
	// is 0 unless that entry uses the v3 API. Only kvd and etcd 3.6 and later use that API.
	migratedAt  uint64
	snapshotErr error  // why the snapshot cannot be read; the views are then incomplete
	v2Err       error  // describes the newest data of the v2 API; nil if there is none
	v2Index     uint64 // the entry or snapshot that contains this data
}

// replayMembership applies the membership changes, attributes and cluster versions in the WAL to
// the Raft snapshot at its start. stored is the membership in the database, at index applied.
func (m migration) replayMembership(o *Options, stored member.View, applied uint64) (log loggedMembership, err error) {
	tree, err := m.startTree(o)
	if err != nil {
		tree = member.EmptyTree()
		log.snapshotErr = err
	}
	if tree.V2Key != "" {
		log.v2Index = m.wal.Start().Index
		log.v2Err = fmt.Errorf("the Raft snapshot in %s contains the key %q of %w", o.Paths().Snap, tree.V2Key, state.ErrV2)
	}
	last, err := m.wal.LastIndex()
	if err != nil {
		return log, err
	}
	changes, err := m.newChangeReplay(o, stored, applied)
	if err != nil {
		return log, err
	}
	members := tree.Members
	log.applied = members.View()
	err = eachEntry(m.wal, last, func(e *raftpb.Entry) error {
		if e.GetType() == raftpb.EntryNormal {
			log.replayCommand(members, m.self, e)
		} else if c, ok := parseChange(e); ok && changes.accepted(members.View(), c, e.GetIndex()) {
			members.Apply(c, &store.Batch{})
		}
		if e.GetIndex() <= applied {
			log.applied = members.View()
		}
		return nil
	})
	log.latest = members.View()
	return log, err
}

// startTree reads the v2 store dump of the Raft snapshot at which the WAL starts.
func (m migration) startTree(o *Options) (member.Tree, error) {
	start := m.wal.Start()
	if start.Index == 0 {
		return member.EmptyTree(), nil
	}
	snapshot, err := wal.ReadSnap(o.Paths().Snap, start)
	if err != nil {
		return member.Tree{}, err
	}
	tree, err := member.ParseTree(snapshot)
	if err != nil {
		return member.Tree{}, fmt.Errorf("the Raft snapshot at entry %d in %s: %w", start.Index, o.Paths().Snap, err)
	}
	return tree, nil
}

// changeReplay determines which membership changes in the WAL the cluster has accepted. The WAL
// also contains rejected changes, and etcd's entries do not record the learner limit.
type changeReplay struct {
	stored      member.View
	maxLearners int                  // the current option
	lastAdded   map[member.ID]uint64 // index of the last applied entry that tried to add each member
}

func (m migration) newChangeReplay(o *Options, stored member.View, applied uint64) (changeReplay, error) {
	r := changeReplay{stored, o.Machine.MaxLearners, map[member.ID]uint64{}}
	err := eachEntry(m.wal, applied, func(e *raftpb.Entry) error {
		c, ok := parseChange(e)
		if ok && !c.Promote && (c.Type == raftpb.ConfChangeAddNode || c.Type == raftpb.ConfChangeAddLearnerNode) {
			r.lastAdded[c.ID] = e.GetIndex()
		}
		return nil
	})
	return r, err
}

// accepted reports whether the cluster accepted the change at index.
func (r changeReplay) accepted(members member.View, c member.Change, index uint64) bool {
	err := members.Validate(c, member.DefaultMaxLearners)
	if !errors.Is(err, member.ErrTooManyLearners) {
		return err == nil
	}
	// Every accepted addition has left a row in the database. A row alone proves nothing, though,
	// because a later addition of the same ID may have written it.
	_, hasRow := r.stored.Member(c.ID)
	return (hasRow || r.stored.Removed(c.ID)) && (r.lastAdded[c.ID] == index || members.Validate(c, r.maxLearners) == nil)
}

// parseChange returns the membership change in an entry, and whether the entry has a valid one.
func parseChange(e *raftpb.Entry) (member.Change, bool) {
	var cc raftpb.ConfChange
	if e.GetType() != raftpb.EntryConfChange || proto.Unmarshal(e.GetData(), &cc) != nil {
		return member.Change{}, false
	}
	c, err := member.ParseChange(&cc)
	return c, err == nil
}

// replayCommand applies an entry if it sets a member's attributes or the cluster version. It leaves
// invalid entries for the state machine to report.
func (log *loggedMembership) replayCommand(members *member.Members, self member.ID, e *raftpb.Entry) {
	r, legacy, err := state.Decode(e.GetData())
	switch {
	case errors.Is(err, state.ErrV2):
		log.v2Index = e.GetIndex()
		log.v2Err = fmt.Errorf("entry %d of the WAL: %w", e.GetIndex(), err)
	case err != nil:
	case r.ClusterMemberAttrSet != nil:
		id := member.ID(r.ClusterMemberAttrSet.GetMember_ID())
		attributes := r.ClusterMemberAttrSet.GetMemberAttributes()
		_ = members.SetAttributes(id, attributes.GetName(), attributes.GetClientUrls(), &store.Batch{}) // The member may have been removed.
		if id == self && legacy == nil {
			log.migratedAt = e.GetIndex()
		} else if id == self {
			log.migratedAt = 0
		}
	case r.ClusterVersionSet != nil:
		if v, err := member.ParseVersion(r.ClusterVersionSet.GetVer()); err == nil {
			members.SetVersion(v, &store.Batch{})
		}
	}
}

// ClusterVersion returns the cluster version of a stopped member, as it will be once the member has
// applied its whole WAL. It modifies nothing.
func (p Paths) ClusterVersion() (version member.Version, err error) {
	file, err := store.Open(p.Database, store.Options{ReadOnly: true})
	if err != nil {
		return version, err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	var applied uint64
	err = view(file, func(r store.Reader) error {
		members, err := member.Load(r)
		if err == nil {
			version = members.ClusterVersion()
			applied = r.ConsistentIndex().Index
		}
		return err
	})
	if err != nil {
		return version, err
	}
	err = wal.Dump(p.Log, func(record wal.Record) error {
		e := record.Entry
		if record.Kind != wal.KindEntry || e.GetIndex() <= applied || e.GetType() != raftpb.EntryNormal {
			return nil
		}
		r, _, err := state.Decode(e.GetData())
		if err == nil && r.ClusterVersionSet != nil {
			version, err = member.ParseVersion(r.ClusterVersionSet.GetVer())
			return err
		}
		return nil
	})
	if _, damaged := errors.AsType[*wal.CorruptError](err); damaged { // A torn write does not prevent a start.
		_, err = wal.Check(p.Log, wal.Options{})
	}
	return version, err
}
