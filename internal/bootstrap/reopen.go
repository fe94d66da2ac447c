package bootstrap

import (
	"context"
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"

	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/store"
	"kvd/internal/storage/vfs"
	"kvd/internal/storage/wal"
)

// oldestStorage is the oldest supported storage version. A 3.5 database does not record its
// version.
var oldestStorage = member.Version{Major: 3, Minor: 5}

// reopen opens an existing member.
func (m *Member) reopen(ctx context.Context, o *Options) error {
	if len(o.Discovery.Endpoints) > 0 {
		o.Logger.Warn("discovery token is ignored since cluster already initialized; valid logs are found", "wal-dir", o.Paths().Log)
	}
	_, err := os.Stat(o.Paths().Database)
	missing := errors.Is(err, os.ErrNotExist)
	if !missing { // open it first, because opening the WAL may repair the WAL's tail
		if err := m.openStore(o); err != nil {
			return err
		}
	}
	if err := ctx.Err(); err != nil {
		return err
	}
	if err := m.openLog(o); err != nil {
		return err
	}
	if err := m.recoverReceivedSnapshot(o); err != nil {
		return err
	}
	if m.Store == nil {
		if err := m.rebuildStore(o); err != nil {
			return err
		}
	}
	if err := m.checkLogMatchesStore(ctx, o); err != nil {
		return err
	}
	if reinitialized, err := m.checkWrongCluster(ctx, o); reinitialized || err != nil {
		return err
	}
	if err := errors.Join(removeReceivedSnapshots(o), m.recordOrigin(o)); err != nil {
		return err
	}
	old := migration{self: m.ID, cluster: m.Cluster, bootstrapping: m.Bootstrapping, wal: m.Log, store: m.Store}
	if err := old.run(ctx, o); err != nil {
		return err
	}
	if err := m.forceIfAsked(ctx, o); err != nil {
		return err
	}
	if err := m.recordRestoreTime(); err != nil {
		return fmt.Errorf("record the time of the restore: %w", err)
	}
	if err := m.resumeRecovery(); err != nil {
		return fmt.Errorf("look for the removals of a recovery: %w", err)
	}
	return m.defragment(ctx, o)
}

// rebuildStore creates an empty database, to be rebuilt by replaying a WAL that starts at the first
// entry.
func (m *Member) rebuildStore(o *Options) error {
	if start := m.Log.Start().Index; start > 0 {
		return fmt.Errorf("%w: the database %s is missing and cannot be rebuilt, "+
			"because the WAL in %s starts after entry %d; put the database back, or "+replaceOrRestore,
			ErrInconsistent, o.Paths().Database, o.Paths().Log, start)
	}
	o.Logger.Warn("the database is missing; rebuilding it from the WAL, which is complete", "path", o.Paths().Database)
	return m.createStore(o)
}

func (m *Member) openLog(o *Options) (err error) {
	o.Progress("reading the WAL")
	m.Log, err = wal.Open(o.Paths().Log, o.Log)
	if errors.Is(err, vfs.ErrLocked) {
		return fmt.Errorf("%w: another process is writing to the WAL in %s; "+
			"stop it first, or give this member its own wal-dir", datadir.ErrHeld, o.Paths().Log)
	}
	if err != nil {
		return err
	}
	id := m.Log.Identity()
	m.ID = member.ID(id.Member)
	m.Cluster = member.ClusterID(id.Cluster)
	return nil
}

// openStore opens the existing database. It reads the whole file, which accounts for most of the
// startup time.
func (m *Member) openStore(o *Options) (err error) {
	o.Progress("opening the database")
	m.Store, err = store.Open(o.Paths().Database, o.Store)
	if errors.Is(err, store.ErrLocked) {
		return fmt.Errorf("%w: %s has %s open; stop it first, or give this member a data directory of its own",
			datadir.ErrHeld, datadir.HolderOf(o.Paths().Database), o.Paths().Database)
	}
	if err != nil {
		return fmt.Errorf("open the database: %w", err)
	}
	return m.checkVersion(o)
}

// checkVersion rejects a database format that this version might misread.
func (m *Member) checkVersion(o *Options) error {
	return view(m.Store, func(r store.Reader) error { return CheckVersion(r, o.Paths().Database) })
}

// CheckVersion rejects a database whose format this version might misread. path is used in the
// error message.
func CheckVersion(reader store.Reader, path string) error {
	row := reader.Value(store.Meta, []byte(state.StorageVersion))
	if row == nil {
		return nil // version 3.5, or a new database
	}
	version, err := member.ParseVersion(string(row))
	if err == nil && version.Line().Compare(oldestStorage) >= 0 && version.Line().Compare(state.ClusterVersion) <= 0 {
		return nil
	}
	return fmt.Errorf("%w: %s: version %q is not supported, this kvd reads %s to %s; "+
		"start the version that wrote it, or take a snapshot and restore it with an intermediate version",
		ErrVersion, path, row, oldestStorage, state.ClusterVersion)
}

// checkLogMatchesStore checks that the WAL continues from the database's last entry.
func (m *Member) checkLogMatchesStore(ctx context.Context, o *Options) error {
	at, err := m.consistentIndex()
	if err != nil {
		return err
	}
	last, err := m.Log.LastIndex()
	if err != nil {
		return err
	}
	start := m.Log.Start()
	switch {
	case at.Index < start.Index && at.Term == member.BootstrapTerm && o.Paths().hasSecondWAL():
		return o.Paths().divergedError(fmt.Errorf("the database was restored and has not run since, "+
			"but the WAL starts after entry %d", start.Index))
	case at.Index < start.Index:
		return fmt.Errorf("%w: the replay of the WAL in %s starts after entry %d, the database %s ends at %d, "+
			"and the leader's snapshot %s is missing; put back the newer database or the snapshot, "+
			"or, if the other members have quorum, replace this one (kvd member rejoin); otherwise keep the WAL, "+
			`which may still have the entries in between (kvd wal dump), and see "Data corruption without a quorum" in the manual`,
			ErrInconsistent, o.Paths().Log, start.Index, o.Paths().Database, at.Index, o.Paths().ReceivedSnapshot(start.Index))
	case at.Index > last:
		return fmt.Errorf("%w: the database %s contains entries up to %d, but the WAL in %s ends at %d: "+
			"acknowledged entries are missing from the WAL; "+
			"put the whole WAL back, or replace this member (kvd member rejoin). "+
			"If the power failed while etcd ran here, start etcd once more instead: "+
			"the other members will send it the entries",
			ErrInconsistent, o.Paths().Database, at.Index, o.Paths().Log, last)
	case last == 0:
		return m.resume(ctx, o)
	}
	if err := m.checkSameCluster(o, at.Index); err != nil {
		return err
	}
	return m.checkPairing(o)
}

// checkSameCluster rejects a database from another cluster, whose entry indexes may match by
// coincidence. Such a database does not list this member, although the WAL shows that it was a
// member at that index.
func (m *Member) checkSameCluster(o *Options, applied uint64) error {
	members, err := readMembers(m.Store)
	if err != nil {
		return err
	}
	// a 3.4 database lists no members
	if _, known := members.Member(m.ID); known || members.Removed(m.ID) || len(members.Members()) == 0 {
		return nil
	}
	votes, _, err := configuration(m.Log, m.Log.Start().ConfState, applied)
	if err != nil {
		return err
	}
	if _, isListed := votes[m.ID]; isListed {
		return fmt.Errorf("%w: the database %s belongs to a cluster without this member, whose WAL is in %s; %s",
			ErrInconsistent, o.Paths().Database, o.Paths().Log, o.Paths().Remedy())
	}
	return nil
}

// resume handles a WAL that has no entries. Either the member joined a cluster that has not
// contacted it yet, or its first start was interrupted before it wrote the bootstrap entries.
func (m *Member) resume(ctx context.Context, o *Options) error {
	hard, _, err := m.Log.InitialState()
	if err != nil {
		return err
	}
	rejoin, err := ReadRejoin(o.DataDir)
	if err != nil {
		return err
	}
	if rejoin != nil && rejoin.Member == m.ID { // the member was created from the rejoin file
		o.Name = rejoin.Name
		o.Cluster = rejoin.Cluster
		o.Existing = true
	}
	if o.Existing || hard.GetTerm() > 0 { // an initial member would have written its bootstrap entries before any term
		if o.ForceNew {
			return nil
		}
		return m.awaitContact(ctx, o)
	}
	ident, err := candidate{o}.identify(ctx)
	if err != nil {
		return err
	}
	if ident.self != m.ID || ident.cluster != m.Cluster {
		return fmt.Errorf("%w: the first start of member %s of cluster %s was interrupted, "+
			"and the options now make it member %s of cluster %s; "+
			"to join the original cluster, set initial-cluster-state=existing, or remove %s to start over",
			ErrInconsistent, m.ID, m.Cluster, ident.self, ident.cluster, o.Paths().Member)
	}
	m.New = true
	return m.writeBootstrapEntries(ident, 0)
}

// awaitContact prepares a joined member to be contacted by its cluster. It fetches the member list
// so that the transport can respond to those members. A failure is harmless, because a member that
// connects sends its own URLs.
func (m *Member) awaitContact(ctx context.Context, o *Options) error {
	o.Logger.Info("the WAL has no entries yet; waiting for the cluster to contact this member",
		"local-member-id", m.ID.String(), "cluster-id", m.Cluster.String())
	ask := o.peerQuery()
	report, err := ask.members(ctx, ask.otherURLs(o.Cluster), probeTimeout)
	if err == nil && report.Cluster == m.Cluster {
		m.Remotes = report.Members
	}
	return ctx.Err()
}

// checkMembers rejects a cluster whose version is too new, or that has more learners than the
// options allow.
func (m *Member) checkMembers(o *Options) error {
	members := m.Machine.Members()
	if v := members.ClusterVersion(); v.Line().Compare(state.ClusterVersion) > 0 {
		return fmt.Errorf("%w: the cluster version is %s, but this kvd supports up to %s; "+
			"start the version that ran here before, and use it to downgrade the cluster first if needed (downgrade enable)",
			ErrVersion, v, state.ClusterVersion)
	}
	return checkLearners(members.Members(), o)
}

// readMembers reads the membership from a database.
func readMembers(file *store.File) (members *member.Members, err error) {
	err = view(file, func(r store.Reader) error { members, err = member.Load(r); return err })
	return members, err
}

// consistentIndex returns the last entry applied to the database.
func (m *Member) consistentIndex() (at store.ConsistentIndex, err error) {
	err = view(m.Store, func(r store.Reader) error { at = r.ConsistentIndex(); return nil })
	return at, err
}

// view passes a reader of the database to the callback. If the callback encounters corruption, view
// returns it as an error.
func view(file *store.File, read func(store.Reader) error) (err error) {
	defer store.Catch(&err)
	reader, err := file.Read()
	if err != nil {
		return fmt.Errorf("read the database: %w", err)
	}
	defer reader.Close()
	return read(reader)
}

// replaceOrRestore is the remedy for a member that has lost a file. A snapshot restore applies to a
// whole cluster: restoring one member while the others run would cause a split brain.
const replaceOrRestore = "let the member fetch the data from the others (kvd member rejoin); " +
	"only if there are none, restore the cluster from a snapshot (kvd cluster recover --from)"

// defragment defragments the database if that would free at least o.DefragmentFrom bytes.
func (m *Member) defragment(ctx context.Context, o *Options) error {
	if o.DefragmentFrom <= 0 {
		return nil
	}
	const mib = 1 << 20
	size := m.Store.Size()
	used := m.Store.InUse()
	log := o.Logger.With("current-db-size-bytes", size, "current-db-size-in-use-bytes", used)
	if size-used < o.DefragmentFrom {
		log.Info("skipping defragmentation", "bootstrap-defrag-threshold-bytes", o.DefragmentFrom)
		return nil
	}
	o.Progress(fmt.Sprintf("defragmenting the database: %d MiB of %d MiB are free", (size-used)/mib, size/mib))
	log.Info("defragmenting the database")
	err := m.Store.Defragment(ctx)
	if errors.Is(err, unix.ENOSPC) { // the copy was removed and the database is unchanged
		log.Warn("skipped defragmentation at startup: not enough disk space for a copy of the database", "error", err)
		return nil
	}
	if err != nil {
		return fmt.Errorf("defragment the database at start (bootstrap-defrag-threshold-megabytes): %w", err)
	}
	o.Logger.Info("finished defragmenting the database", "current-db-size-bytes", m.Store.Size(), "freed-bytes", size-m.Store.Size())
	return nil
}
