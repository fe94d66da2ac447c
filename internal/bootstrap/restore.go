package bootstrap

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/base/atomicfile"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/store"
	"kvd/internal/storage/vfs"
	"kvd/internal/storage/wal"
)

// ErrOccupied means that the target directory of a restore is not empty.
var ErrOccupied = errors.New("not empty")

// Source is the initial data of a restored member.
type Source struct {
	Database *store.File  // all buckets except the membership are copied
	Rows     *store.Batch // additional rows; may be nil
	Succession
	// Visit, if not nil, is called for every row before it is copied. An error aborts the restore.
	Visit func(bucket store.Bucket, key, value []byte) error
	// Staged, if not nil, is called when the member is complete but not yet in place. dir is the
	// staging directory, relative to the data directory. An error aborts the restore.
	Staged func(dir string) error
}

// Succession says which clusters and members a restored cluster replaces. The zero value replaces none.
type Succession struct {
	Removed      []member.ID // The restored members' own IDs are ignored here, and so is their cluster's below.
	Predecessors []member.ClusterID
	Recovery     *Recovery // may be nil
	// Request makes the first start depend on a recent confirmation, as after Paths.RequestForce.
	Request bool
}

// CreateFrom restores a snapshot into an empty data directory as a member of the initial cluster,
// and returns the member and cluster IDs. Every member must restore the same snapshot with the same
// initial cluster.
//
// CreateFrom validates the options before it writes anything. It builds the member in staging
// directories and then renames them into place, the WAL last. A failure before that leaves the
// directory unchanged.
func CreateFrom(ctx context.Context, o Options, from Source) (_ member.ID, _ member.ClusterID, err error) {
	defer func() { err = datadir.Explain(err) }()
	ident, err := o.restoreIdentity(ctx)
	if err != nil {
		return 0, 0, err
	}
	b := &stagedRestore{paths: o.Paths(), wal: o.Log, as: ident}
	err = b.createStages()
	if err == nil {
		err = b.buildFiles(ctx, from)
	}
	if err == nil {
		err = b.member.Explain(b.writeRecords(from.Succession))
	}
	if err == nil && from.Staged != nil {
		err = from.Staged(filepath.Base(b.paths.Member) + datadir.StageSuffix)
	}
	if err == nil {
		err = b.moveIntoPlace()
	}
	if err := b.release(err); err != nil {
		return 0, 0, fmt.Errorf("restore: %w", err)
	}
	return ident.self, ident.cluster, nil
}

// MayCreate returns the error with which CreateFrom would reject the options. It lets a caller fail
// before it downloads the data.
func MayCreate(ctx context.Context, o Options) error {
	_, err := o.restoreIdentity(ctx)
	if err == nil {
		err = o.Paths().Writable()
	}
	return datadir.Explain(err)
}

// CheckIDsUnused returns an error if another initial member still runs the cluster of an earlier
// restore. Such a cluster has the same IDs that these options would assign, and this member has run
// in it. That cluster would accept the restored member and overwrite its data. The restore cannot
// switch to other IDs instead: hosts that are restored later would not see the same members
// running, so they would not make the same choice.
func CheckIDsUnused(ctx context.Context, o Options) error {
	o.complete()
	ident, err := candidate{&o}.initialIdentity(o.Cluster, o.Token)
	if err != nil {
		return err
	}
	return o.peerQuery().queryAll(ctx, o.Cluster, func(url string, r member.Report) error {
		if self, _ := r.Member(ident.self); r.Cluster != ident.cluster || !self.HasRun() {
			return nil
		}
		return fmt.Errorf("nothing has been changed: %s still runs cluster %s, "+
			"which has the IDs that this restore would assign and would undo it; "+
			"stop the members on all hosts first, or pass a new --initial-cluster-token on every host, "+
			"or use 'kvd cluster recover --from'", url, r.Cluster)
	})
}

// SetAsideWithPeers reports whether data that was set aside in the data directory belongs to a
// cluster of several members, one of which has the given ID. It skips data that it cannot read.
func (p Paths) SetAsideWithPeers(id member.ID) bool {
	dirs, _ := vfs.Glob(filepath.Join(p.Data, AsidePrefix+"*"))
	return slices.ContainsFunc(dirs, func(dir string) bool {
		if was, err := wal.IdentityOf(filepath.Join(dir, "wal")); err == nil && member.ID(was.Member) != id {
			return false // This avoids reading the database.
		}
		stored, err := lastMembership(filepath.Join(dir, "snap", "db"))
		if err != nil {
			return false
		}
		all := stored.members.Members()
		return len(all) > 1 && slices.ContainsFunc(all, func(m member.Member) bool { return m.ID == id })
	})
}

// restoreIdentity fills in and validates the options, and returns the identity of the member to restore.
func (o *Options) restoreIdentity(ctx context.Context) (*identity, error) {
	o.complete()
	ident, err := candidate{o}.checkInitialCluster(ctx, o.Cluster)
	if err != nil {
		return nil, err
	}
	if err := datadir.CheckRelative(o.DataDir, o.WALDir); err != nil {
		return nil, err
	}
	if err := o.resolvePaths(); err != nil {
		return nil, err
	}
	return ident, o.Paths().checkEmpty(o.KeepOtherFiles)
}

// stagedRestore is a restore in progress.
type stagedRestore struct {
	paths  Paths // the final paths
	wal    wal.Options
	as     *identity
	member *datadir.Stage // becomes the member directory
	log    *datadir.Stage // becomes the WAL directory; nil if the WAL is in the member directory
	// walInside is true if the WAL is staged inside an existing WAL directory, which is kept.
	walInside bool
}

// createStages creates the staging directories and locks them against concurrent restores.
func (s *stagedRestore) createStages() error {
	owner, err := datadir.OwnerOf(s.paths.Data)
	if err != nil {
		return err
	}
	s.member, err = datadir.NewStage(s.paths.Member+datadir.StageSuffix, owner)
	if err != nil || !s.paths.hasSeparateWAL() {
		return err
	}
	s.walInside = s.paths.walDirExists()
	s.log, err = datadir.NewStage(s.paths.walStage(), owner)
	return err
}

// buildFiles builds the database and then the WAL.
func (s *stagedRestore) buildFiles(ctx context.Context, from Source) error {
	snap := s.member.Path("snap")
	if err := os.Mkdir(snap, datadir.Mode); err != nil {
		return s.member.Explain(err)
	}
	rows := cmp.Or(from.Rows, &store.Batch{})
	membership, err := member.Load(emptyStore{})
	if err != nil {
		return err
	}
	for _, cc := range s.as.changes {
		c, err := member.ParseChange(cc)
		if err != nil {
			return err
		}
		membership.Apply(c, rows)
	}
	for _, id := range from.Removed {
		if _, isRestored := membership.Member(id); !isRestored {
			membership.Apply(member.Change{Type: raftpb.ConfChangeRemoveNode, ID: id}, rows)
		}
	}
	isOwn := func(id member.ClusterID) bool { return id == s.as.cluster || id == 0 }
	member.WritePredecessors(slices.DeleteFunc(slices.Clone(from.Predecessors), isOwn), rows)
	last := uint64(len(s.as.changes))
	err = from.Database.CopyInto(ctx, filepath.Join(snap, "db"), store.CopyOptions{
		SkipRows: []store.Bucket{store.Members, store.MembersRemoved},
		Rows:     rows, ConsistentIndex: store.ConsistentIndex{Index: last, Term: 1}, Visit: from.Visit,
	})
	if err != nil {
		return s.member.Explain(err)
	}
	if s.log == nil {
		return s.member.Explain(s.buildWAL(s.member.Path("wal"), snap, last, membership))
	}
	err = s.buildWAL(s.log.Path("wal"), snap, last, membership)
	if err == nil {
		err = s.log.Flatten("wal")
	}
	return s.member.Explain(s.log.Explain(err))
}

// buildWAL writes a WAL that contains the bootstrap entries, and a snapshot record showing that the
// database has applied them.
func (s *stagedRestore) buildWAL(dir, snap string, last uint64, membership *member.Members) (err error) {
	log, err := wal.Create(dir, wal.Identity{Member: uint64(s.as.self), Cluster: uint64(s.as.cluster)}, s.wal)
	if err != nil {
		return fmt.Errorf("create the WAL: %w", err)
	}
	defer func() { err = errors.Join(err, log.Close()) }()
	m := &Member{Log: log}
	// Record a vote for this term, as etcd's restore does.
	if err := m.writeBootstrapEntries(s.as, s.as.changes[0].GetNodeId()); err != nil {
		return err
	}
	return markSnapshot(log, snap, store.ConsistentIndex{Index: last, Term: member.BootstrapTerm}, membership.View())
}

// writeRecords writes the files of a succession.
func (s *stagedRestore) writeRecords(of Succession) error {
	if of.Recovery == nil {
		return nil
	}
	staged := Paths{Own: s.member.Path(filepath.Base(s.paths.Own))}
	if err := os.Mkdir(staged.Own, datadir.Mode); err != nil {
		return err
	}
	if err := atomicfile.SyncDir(filepath.Dir(staged.Own)); err != nil {
		return err
	}
	if of.Request {
		if err := atomicfile.Write(staged.ForceRequest(), nil, atomicfile.Options{}); err != nil {
			return err
		}
	}
	return staged.WriteRecovery(*of.Recovery)
}

// moveIntoPlace renames the staging directories. The WAL goes last, because its presence is what
// marks the member as initialized.
func (s *stagedRestore) moveIntoPlace() error {
	name := filepath.Base(s.paths.Member)
	err := s.member.Chown()
	if err == nil && s.log != nil {
		err = s.log.Chown()
	}
	if err != nil {
		return err
	}
	if err := s.member.Rename(name); err != nil || s.log == nil {
		return err
	}
	if s.walInside {
		err = s.log.MoveUp()
	} else {
		err = s.log.Rename(filepath.Base(s.paths.Log))
	}
	if err != nil {
		return errors.Join(err, s.member.Rename(name+datadir.StageSuffix))
	}
	return nil
}

// release releases the staging directories, and removes them if the restore failed.
func (s *stagedRestore) release(failed error) error {
	for _, stage := range []*datadir.Stage{s.log, s.member} { // s.log may be inside a directory created for s.member.
		switch {
		case stage == nil:
		case failed != nil:
			failed = errors.Join(failed, stage.Remove())
		default:
			stage.Close()
		}
	}
	return failed
}

// emptyStore is a store without rows.
type emptyStore struct{}

func (emptyStore) Value(store.Bucket, []byte) []byte                               { return nil }
func (emptyStore) Scan(store.Bucket, []byte, []byte, func(key, value []byte) bool) {}
func (emptyStore) ConsistentIndex() store.ConsistentIndex                          { return store.ConsistentIndex{} }
func (emptyStore) Close() error                                                    { return nil }
