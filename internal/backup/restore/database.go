package restore

import (
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/backup"
	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
)

// Database is a read-only view of the keyspace at a point in time.
type Database struct {
	At       backup.PointInTime // generation and index; zero for a snapshot file
	Revision int64
	Cluster  uint64 // 0 for a snapshot file

	view *state.View   // at that point in time or later
	past *stateHistory // nil for a snapshot file
}

// ReadSnapshot calls read with the keys that a snapshot file holds at a revision. Revision 0 means
// the newest.
func ReadSnapshot(path string, revision int64, read func(*Database) error) error {
	r, err := openReplay(path, store.Options{ReadOnly: true}, backup.StateOptions{})
	if err != nil {
		return err
	}
	defer r.close() //nolint:errcheck // nothing was written
	d := &Database{Revision: r.machine.Revision(), view: r.machine.View()}
	if oldest := max(d.view.Keys.Compacted(), 1); revision != 0 && (revision < oldest || revision > d.Revision) {
		return fmt.Errorf("%w: %s contains revisions %d to %d", ErrNoPointInTime, path, oldest, d.Revision)
	}
	if revision != 0 {
		d.Revision = revision
	}
	return read(d)
}

// Range serves a range request as the cluster would have served it at that point in time.
func (d *Database) Range(r *pb.RangeRequest) (_ *pb.RangeResponse, err error) {
	defer store.Catch(&err)
	if r.GetRevision() > d.Revision {
		return nil, mvcc.ErrFuture
	}
	if r.GetRevision() <= 0 {
		r = proto.CloneOf(r)
		r.Revision = d.Revision
	}
	read := d.view.Range
	if r.GetLimit() > 0 && r.GetSortOrder() == pb.RangeRequest_NONE && !r.GetCountOnly() {
		read = d.view.RangeUpToLimit
	}
	reply, err := read(r)
	if err != nil {
		return nil, err
	}
	response := &pb.RangeResponse{
		Header: &pb.ResponseHeader{ClusterId: d.Cluster, Revision: d.Revision, RaftTerm: d.view.Term},
		More:   reply.More, Count: reply.Count,
	}
	for _, b := range reply.KVs {
		kv := &mvccpb.KeyValue{}
		if err := proto.Unmarshal(b, kv); err != nil {
			return nil, err
		}
		response.Kvs = append(response.Kvs, kv)
	}
	return response, nil
}

// LeaseTTL returns the granted TTL of a lease in seconds, or false if the lease is unknown.
func (d *Database) LeaseTTL(id int64) (ttl int64, ok bool) {
	if ttl, ok = leaseTTL(d.view, id); !ok && d.past != nil {
		ttl, ok = d.past.leaseTTLs[id]
	}
	return ttl, ok
}

func leaseTTL(view *state.View, id int64) (int64, bool) {
	l, ok := view.Leases.Lease(lease.ID(id))
	return l.TTL, ok
}

// HasMember reports whether a member belongs to the database's cluster.
func (d *Database) HasMember(id uint64) bool {
	for _, m := range d.view.Members.Members() {
		if uint64(m.ID) == id {
			return true
		}
	}
	return false
}
