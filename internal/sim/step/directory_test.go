package step

import (
	"slices"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/member"
	"kvd/internal/mvcc"
	"kvd/internal/store"
	"kvd/internal/testkit/memfs"
	"kvd/internal/wal"
)

// cluster is the ID of every simulated cluster, and founders are the IDs of the initial members.
// IDs therefore cannot distinguish diverged clusters, as after a restore by etcd with the old
// token.
const cluster = 7

var founders = []uint64{1, 2, 3}

// lineage names the history that a file belongs to. Only the simulator knows it.
type lineage string

const foundedEmpty lineage = "founded empty"

// directory is the state that survives a crash.
type directory struct {
	logFiles
	dataFiles
	origin  member.Position // as recorded by a start
	settled []string        // see address.Observations.Settled
}

// logFiles are the contents of wal-dir.
type logFiles struct {
	disk      *disk
	hasLog    bool
	logOrigin member.Position // as recorded by a start, next to the WAL
	logOf     lineage
}

// dataFiles are the database and the snapshots received from leaders.
type dataFiles struct {
	store  *store.Mem
	images map[uint64]*store.Mem // by index
	dataOf lineage
}

func (w *world) emptyDirectory(of lineage) directory {
	d := directory{
		logFiles:  logFiles{disk: newDisk(), logOf: of},
		dataFiles: dataFiles{store: store.NewMem(), images: map[uint64]*store.Mem{}, dataOf: of},
	}
	d.disk.lies = w.bug == lyingDisks
	return d
}

// copied returns the directory as a file system snapshot would capture it.
func (d *directory) copied(w *world) directory {
	c := *d
	c.disk = newDisk()
	c.disk.Mem, c.disk.lies = d.disk.Crash(d.disk.Ops(), memfs.Kept, w.random), d.disk.lies
	c.store, c.images = clone(d.store), map[uint64]*store.Mem{}
	held := d.consistentIndex().Index
	for index, image := range d.images {
		if index > held {
			c.images[index] = clone(image)
		}
	}
	return c
}

// restoredDirectory returns the directory that a restore of a snapshot creates for an initial
// member.
func (w *world) restoredDirectory(id uint64, snapshot *store.Mem, as lineage) directory {
	d := w.emptyDirectory(as)
	from, err := snapshot.Read()
	must(err)
	defer from.Close()
	rows := rowsIn(from, slices.DeleteFunc(slices.Clone(buckets), func(b store.Bucket) bool {
		return b == store.Members || b == store.MembersRemoved
	}))
	if w.bump > 0 {
		_, err = mvcc.BumpRevision(from, w.bump, rows)
		must(err)
	}
	members := membersIn(d.store)
	for _, id := range founders {
		members.Apply(founder(id), rows)
	}
	at := store.ConsistentIndex{Index: uint64(len(founders)), Term: member.BootstrapTerm}
	must(d.store.Commit(at, rows))
	log := d.createLog(id, founders)
	must(log.MarkSnapshot(wal.Snapshot{Index: at.Index, Term: at.Term, ConfState: members.ConfState()}))
	must(log.Close())
	return d
}

// createLog creates a WAL with the entries that add the initial members. A joining member has no
// such entries.
func (d *directory) createLog(id uint64, first []uint64) *wal.Log {
	log, err := wal.Create("/m/wal", wal.Identity{Member: id, Cluster: cluster}, d.walOptions())
	must(err)
	d.hasLog = true
	one, none, last := uint64(member.BootstrapTerm), uint64(0), uint64(len(first))
	var entries []*raftpb.Entry
	for i, id := range first {
		data, err := proto.Marshal(founder(id).Entry(0))
		must(err)
		index := uint64(i + 1)
		entries = append(entries, &raftpb.Entry{Type: raftpb.EntryConfChange.Enum(), Term: &one, Index: &index, Data: data})
	}
	if len(entries) > 0 {
		must(log.Append(&raftpb.HardState{Term: &one, Vote: &none, Commit: &last}, entries, true))
	}
	return log
}

func (d *directory) walOptions() wal.Options {
	return wal.Options{Files: d.disk, SegmentBytes: 64 << 10}
}

func (d *directory) read() (store.Reader, error) { return d.store.Read() }

func (d *directory) consistentIndex() store.ConsistentIndex {
	reader, err := d.store.Read()
	must(err)
	defer reader.Close()
	return reader.ConsistentIndex()
}

var buckets = []store.Bucket{
	store.Key, store.Meta, store.Lease, store.Alarm, store.Members, store.MembersRemoved, store.Cluster,
}

// clone copies a store row by row.
func clone(from *store.Mem) *store.Mem {
	reader, err := from.Read()
	must(err)
	defer reader.Close()
	to := store.NewMem()
	must(to.Commit(reader.ConsistentIndex(), rowsIn(reader, buckets)))
	return to
}

func rowsIn(reader store.Reader, buckets []store.Bucket) *store.Batch {
	rows := &store.Batch{}
	for _, bucket := range buckets {
		reader.Scan(bucket, nil, nil, func(key, value []byte) bool {
			rows.Put(bucket, key, value)
			return true
		})
	}
	return rows
}

func membersIn(s *store.Mem) *member.Members {
	reader, err := s.Read()
	must(err)
	defer reader.Close()
	members, err := member.Load(reader)
	must(err)
	return members
}

func revisionIn(s *store.Mem) int64 {
	reader, err := s.Read()
	must(err)
	defer reader.Close()
	return mvcc.StoredRevision(reader)
}
