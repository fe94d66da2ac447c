package step

import (
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit/memstore"
)

const (
	clusterID = 7
	walDir    = "/m/wal"
)

// initialMembers are the IDs of the initial members.
var initialMembers = []uint64{1, 2, 3}

// directory is the state that survives a crash.
type directory struct {
	disk   *disk // holds the WAL
	store  *memstore.Store
	images map[uint64]*memstore.Store // the snapshots received from leaders, by index
}

// newDirectory creates an empty database and a WAL.
func (w *world) newDirectory(id uint64, initial []uint64) directory {
	d := directory{disk: newDisk(), store: memstore.New(), images: map[uint64]*memstore.Store{}}
	d.disk.lies = w.bug == lyingDisks
	must(d.createLog(id, initial).Close())
	return d
}

// createLog creates a WAL with the entries that add the initial members.
func (d *directory) createLog(id uint64, initial []uint64) *wal.Log {
	log, err := wal.Create(walDir, wal.Identity{Member: id, Cluster: clusterID}, d.walOptions())
	must(err)
	term := uint64(member.BootstrapTerm)
	var entries []*raftpb.Entry
	for i, id := range initial {
		data, err := proto.Marshal(addition(id, false).Entry(0))
		must(err)
		index := uint64(i + 1)
		entries = append(entries, &raftpb.Entry{Type: raftpb.EntryConfChange.Enum(), Term: &term, Index: &index, Data: data})
	}
	if last := uint64(len(entries)); last > 0 {
		must(log.Append(&raftpb.HardState{Term: &term, Vote: new(uint64), Commit: &last}, entries, true))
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
func clone(from *memstore.Store) *memstore.Store {
	reader, err := from.Read()
	must(err)
	defer reader.Close()
	rows := &store.Batch{}
	for _, bucket := range buckets {
		reader.Scan(bucket, nil, nil, func(key, value []byte) bool {
			rows.Put(bucket, key, value)
			return true
		})
	}
	to := memstore.New()
	must(to.Commit(reader.ConsistentIndex(), rows))
	return to
}

func membersIn(s *memstore.Store) *member.Members {
	reader, err := s.Read()
	must(err)
	defer reader.Close()
	members, err := member.Load(reader)
	must(err)
	return members
}
