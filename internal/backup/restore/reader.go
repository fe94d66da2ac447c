package restore

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/backup"
	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
)

// Reader reads the keys of a backup at any point in time.
//
// It keeps one database, built from a snapshot and as much of the log as its callers have needed.
// Reading an earlier point after that snapshot costs nothing, and reading a later point applies
// only the additional entries. The database file is unlinked while it is still empty, so no decrypted
// data outlives the process, even after SIGKILL.
//
// A Reader is not safe for concurrent use.
type Reader struct {
	Progress Progress
	// OnePoint saves the memory for earlier points in time. Each call then starts from a snapshot.
	OnePoint bool

	history  *backup.History
	dir      string
	replay   *replay       // nil if there is no database
	snapshot backup.Object // the snapshot from which replay started
}

// NewReader returns a reader that creates its database in dir.
func NewReader(h *backup.History, dir string) *Reader { return &Reader{history: h, dir: dir} }

// Close releases the database. The reader remains usable.
func (r *Reader) Close() error {
	held := r.replay
	r.replay = nil
	if held == nil {
		return nil
	}
	return held.close()
}

// At returns the keys at a point in time. The result is valid until the next call to At, Before or
// Close.
func (r *Reader) At(ctx context.Context, goal backup.PointInTime) (*Database, error) {
	p, err := NewPlan(ctx, r.history, goal)
	if err != nil {
		return nil, err
	}
	if held, segments, ok := r.segmentsTo(p); ok {
		p.Segments = segments
		err = r.catchUp(ctx, p, held)
	} else {
		err = r.rebuild(ctx, p, nil)
	}
	if err != nil {
		return nil, err
	}
	index, revision, view := r.replay.past.find(r.replay.machine, p)
	cluster, _ := strconv.ParseUint(r.history.Cluster, 16, 64) // 0 means unknown
	return &Database{
		At: backup.PointInTime{Generation: p.Snapshot.Generation, Index: index}, Revision: revision, Cluster: cluster,
		view: view, past: r.replay.past,
	}, nil
}

// segmentsTo returns the position of the reader's database and the segments that lead from there to the
// end of the plan. It returns false if the database cannot be used, or if starting over from the
// plan's snapshot would download less.
func (r *Reader) segmentsTo(p *Plan) (held backup.Object, segments []backup.Object, ok bool) {
	if r.replay == nil || r.OnePoint || r.snapshot.Generation != p.Snapshot.Generation || r.snapshot.Last > p.Snapshot.Last {
		return held, nil, false
	}
	held = backup.Object{Generation: r.snapshot.Generation, Revision: r.replay.machine.Revision()}
	held.Last, _ = r.replay.machine.Applied()
	segments, err := r.history.Generation(held.Generation).Chain(held, p.Index, p.Revision)
	return held, segments, err == nil && sizeOf(segments) <= p.Snapshot.Size+sizeOf(p.Segments)
}

func sizeOf(objects []backup.Object) (sum int64) {
	for _, object := range objects {
		sum += object.Size
	}
	return sum
}

// catchUp applies the plan's segments to the existing database. held is that database's position in
// the log.
func (r *Reader) catchUp(ctx context.Context, p *Plan, held backup.Object) error {
	if held.Last >= p.Index || p.Revision != 0 && held.Revision >= p.Revision {
		return nil
	}
	if _, err := p.advance(ctx, r.replay, held, r.Progress, nil); err != nil {
		return errors.Join(err, r.Close())
	}
	return nil
}

// rebuild replaces the reader's database with one built from the plan's snapshot and segments.
func (r *Reader) rebuild(ctx context.Context, p *Plan, observe observer) (err error) {
	if err := r.Close(); err != nil {
		return err
	}
	r.replay, err = p.load(ctx, destination{r.dir, r.createUnlinked}, r.Progress)
	if err == nil {
		r.snapshot = p.Snapshot
		r.replay.sweeps = r.OnePoint
		if !r.OnePoint {
			r.replay.past = &stateHistory{first: p.Snapshot.Last, leaseTTLs: map[int64]int64{}}
		}
		_, err = p.advance(ctx, r.replay, p.Snapshot, r.Progress, observe)
	}
	if err != nil {
		return errors.Join(err, r.Close())
	}
	return nil
}

// createUnlinked creates a file that has no name, on the disk that holds the reader's directory.
func (r *Reader) createUnlinked() (*os.File, error) {
	file, err := os.CreateTemp(r.dir, "kvd-restore-*")
	if err != nil {
		return nil, err
	}
	if err := os.Remove(file.Name()); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return file, nil
}

// stateHistory holds what is needed to read the earlier states of a replay. The database still has
// all their rows, because a replay never removes compacted rows.
type stateHistory struct {
	first     uint64          // index of the snapshot
	revisions []int64         // revisions[i] is the revision after entry first+i; the last entry is omitted
	views     []*state.View   // the view just before each compaction
	leaseTTLs map[int64]int64 // TTLs of revoked and expired leases
}

// record must be called before the state machine applies each entry.
func (h *stateHistory) record(m *state.Machine, next state.Entry) {
	h.revisions = append(h.revisions, m.Revision())
	if next.Request.GetCompaction() != nil {
		h.views = append(h.views, m.View())
	}
	if revoke := next.Request.GetLeaseRevoke(); revoke != nil {
		if ttl, ok := leaseTTL(m.View(), revoke.GetID()); ok {
			h.leaseTTLs[revoke.GetID()] = ttl
		}
	}
}

// find returns the index and revision at which a plan ends, and a view with all the key history
// that existed at that point. The state machine must have reached the plan's end, and if h is
// nil, must have stopped there.
func (h *stateHistory) find(m *state.Machine, plan *Plan) (index uint64, revision int64, view *state.View) {
	if h == nil {
		view = m.View()
		return view.Applied, m.Revision(), view
	}
	index, revision = plan.Index, m.Revision()
	if plan.Revision != 0 {
		at, _ := slices.BinarySearch(h.revisions, plan.Revision)
		index = h.first + uint64(at)
	}
	if at := index - h.first; at < uint64(len(h.revisions)) {
		revision = h.revisions[at]
	}
	for _, view := range h.views {
		if view.Applied >= index {
			return index, revision, view
		}
	}
	return index, revision, m.View()
}

// Database is a read-only view of the keyspace at a point in time.
type Database struct {
	At       backup.PointInTime // generation and index; zero for a snapshot file
	Revision int64
	Cluster  uint64 // 0 for a snapshot file

	view *state.View   // at that point in time or later
	past *stateHistory // nil if view is at that point in time, and for a snapshot file
}

// ReadSnapshot calls read with the keys that a snapshot file holds at a revision. Revision 0 means
// the newest.
func ReadSnapshot(path string, revision int64, read func(*Database) error) error {
	r, err := openReplay(path, store.Options{ReadOnly: true, DropCacheBytes: mappedBytes}, backup.StateOptions{})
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

// Range serves a range request as the cluster would have served it at that point in time, except
// that the count of a page does not include the remaining keys.
func (d *Database) Range(r *pb.RangeRequest) (*pb.RangeResponse, error) {
	if r.GetLimit() > 0 && r.GetSortOrder() == pb.RangeRequest_NONE && !r.GetCountOnly() {
		return d.readRange(r, d.view.RangeUpToLimit)
	}
	return d.readRange(r, d.view.Range)
}

func (d *Database) readRange(r *pb.RangeRequest, read func(*pb.RangeRequest) (*state.RangeReply, error)) (_ *pb.RangeResponse, err error) {
	defer store.Catch(&err)
	if r.GetRevision() > d.Revision {
		return nil, mvcc.ErrFuture
	}
	if r.GetRevision() <= 0 {
		r = proto.CloneOf(r)
		r.Revision = d.Revision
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
func (d *Database) HasMember(id member.ID) bool {
	_, found := d.view.Members.Member(id)
	return found
}
