package ship

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/backup"
	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/entries"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
)

// Recorder backs up a cluster whose Raft log is not accessible, such as an etcd cluster. It takes a
// snapshot and the subsequent watch events, and synthesizes entries that change the keys in the
// same way.
//
// A Recorder writes one generation, and is not safe for concurrent use.
type Recorder struct {
	*shipper
	session      *session
	header       *pb.RequestHeader // authenticates entries as root; nil if authentication is disabled
	leases       map[int64]bool    // leases granted by the snapshot or by the entries so far
	lastRevision int64             // revision of the newest entry

	compacted int64 // the compacted revision
	users     users
}

// users identifies a version of the users and roles.
type users struct {
	enabled  bool
	revision uint64
}

// NewRecorder claims the target at url for a cluster and returns a recorder for it.
func NewRecorder(ctx context.Context, url, cluster string, o Options, log *slog.Logger) (*Recorder, error) {
	o.complete()
	d, err := newDestination(url, cluster, o, newMetrics(nil, false), log)
	if err != nil {
		return nil, err
	}
	if err := d.confirmClaim(ctx); err != nil {
		return nil, err
	}
	if err := d.checkEncryption(ctx); err != nil {
		return nil, err
	}
	s := newSession(d, 0, &faults{metrics: d.metrics, log: log}, new(atomic.Uint64))
	return &Recorder{shipper: s.shipper, session: s}, nil
}

// BackupEnd returns the revision of the newest object at the target, or 0 if there is none.
func (r *Recorder) BackupEnd(ctx context.Context) (revision int64, err error) {
	header, err := backup.PeekNewest(ctx, r.archive, r.archive.Keys)
	newest, _ := backup.ParseName(header.Name) // zero if there is none
	return newest.Revision, err
}

// Revision returns the newest revision that has been recorded.
func (r *Recorder) Revision() int64 { return r.lastRevision }

// Begin starts the recorder's generation by uploading the database at path. It returns the
// database's revision. The caller must then add every later revision.
func (r *Recorder) Begin(ctx context.Context, path string) (revision int64, err error) {
	all, err := backup.GenerationsAt(ctx, r.archive)
	if err != nil {
		return 0, err
	}
	file, err := store.Open(path, store.Options{NoSync: true})
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	settings := backup.StateOptions{MinLeaseTTL: 1, Recorded: true}
	view, err := loadView(file, settings)
	if err != nil {
		return 0, err
	}
	image, err := file.Copy()
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, image.Close()) }()
	r.generation = nextGeneration(all)
	obj, h, err := r.describeSnapshot(r.generation, image, settings)
	if err != nil {
		return 0, err
	}
	obj.Size, err = r.sendSnapshot(ctx, obj, h, image)
	if err != nil {
		return 0, fmt.Errorf("send %s: %w", obj, err)
	}
	r.snapshot = obj
	r.lastRevision = obj.Revision
	r.session.term = h.Term
	r.outbox = outboxAfter(obj, encodeEntry(&raftpb.Entry{Index: &obj.Last, Term: &h.Term}))
	r.lastTime = time.Now()
	r.session.startAudits(nil)
	r.log.Info("uploaded a backup snapshot", "target", r.name, "generation", r.generation, "revision", obj.Revision)
	return obj.Revision, r.initFrom(view)
}

// loadView returns the state in a database.
func loadView(file *store.File, settings backup.StateOptions) (_ *state.View, err error) {
	defer store.Catch(&err)
	reader, err := file.Read()
	if err != nil {
		return nil, err
	}
	defer reader.Close()
	machine, err := state.Load(reader, file.Read, state.Options{
		Keys: mvcc.Options{BulkKeys: -1}, MinLeaseTTL: settings.MinLeaseTTL, MaxLearners: settings.MaxLearners,
	})
	if err != nil {
		return nil, err
	}
	return machine.View(), nil
}

// initFrom takes the recorder's initial state from the snapshot. It also adds entries that disarm
// the snapshot's alarms. Otherwise a replay would reject writes that the cluster accepted.
func (r *Recorder) initFrom(view *state.View) error {
	r.header = nil
	r.leases = map[int64]bool{}
	r.compacted = view.Keys.Compacted()
	r.users = users{view.Users.Enabled(), view.Users.Revision()}
	if view.Users.Enabled() {
		r.header = &pb.RequestHeader{Username: "root", AuthRevision: view.Users.Revision()}
	}
	for _, l := range view.Leases.All() {
		r.leases[int64(l.ID)] = true
	}
	for _, a := range view.Alarms {
		if err := r.append(0, &state.Request{Alarm: &pb.AlarmRequest{
			Action: pb.AlarmRequest_DEACTIVATE, MemberID: uint64(a.Member), Alarm: a.Type,
		}}); err != nil {
			return err
		}
	}
	return nil
}

// append synthesizes the next entry. revision is the revision that the entry creates, or 0 if it
// creates none.
func (r *Recorder) append(revision int64, request *state.Request) error {
	header := &pb.RequestHeader{ID: uint64(revision)}
	if r.header != nil {
		header.Username = r.header.Username
		header.AuthRevision = r.header.AuthRevision
	}
	request.Header = header
	data, err := state.Encode(request, nil)
	if err != nil {
		return err
	}
	index := r.newest() + 1
	term := r.session.term
	r.unsent = append(r.unsent, encodeEntry(&raftpb.Entry{Index: &index, Term: &term, Data: data}))
	return nil
}

// newest returns the index of the last synthesized entry.
func (r *Recorder) newest() uint64 { return r.sent + uint64(len(r.unsent)) }

// encodeEntry encodes an entry as a member's WAL stores it.
func encodeEntry(e *raftpb.Entry) wal.Encoded {
	return wal.Encoded{Index: e.GetIndex(), Term: e.GetTerm(), Bytes: entries.Append(nil, e)}
}

// Add records the events of one revision. It calls ttl to get the granted TTL of each new lease.
func (r *Recorder) Add(revision int64, events []*mvccpb.Event, ttl func(lease int64) int64) error {
	if revision <= r.lastRevision {
		return nil
	}
	txn := &pb.TxnRequest{}
	for _, e := range events {
		kv := e.GetKv()
		if e.GetType() == mvccpb.Event_DELETE {
			txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{
				RequestDeleteRange: &pb.DeleteRangeRequest{Key: kv.GetKey()},
			}})
			continue
		}
		if id := kv.GetLease(); id != 0 && !r.leases[id] {
			if err := r.append(0, &state.Request{LeaseGrant: &pb.LeaseGrantRequest{ID: id, TTL: max(ttl(id), 1)}}); err != nil {
				return err
			}
			r.leases[id] = true
		}
		txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{
			RequestPut: &pb.PutRequest{Key: kv.GetKey(), Value: kv.GetValue(), Lease: kv.GetLease()},
		}})
	}
	r.lastRevision = revision
	return r.append(revision, &state.Request{Txn: txn})
}

// Compacted returns the compacted revision, which is less than 1 if there has been no compaction.
func (r *Recorder) Compacted() int64 { return r.compacted }

// Compact records a compaction. It ignores a revision beyond the events added so far; the caller
// must report that compaction again later.
func (r *Recorder) Compact(revision int64) error {
	if revision <= r.compacted || revision > r.lastRevision {
		return nil
	}
	r.compacted = revision
	return r.append(0, &state.Request{Compaction: &pb.CompactionRequest{Revision: revision}})
}

// HasUsers reports whether the snapshot has the given authentication status and auth revision.
func (r *Recorder) HasUsers(enabled bool, revision uint64) bool {
	return r.users == users{enabled, revision}
}

// PendingBytes returns the size of the entries that are buffered in memory.
func (r *Recorder) PendingBytes() int { return sizeOf(r.unsent) }

// Flush uploads the pending entries. The caller must have added every change that the cluster made
// up to the given time. Entries that fail to upload remain pending.
func (r *Recorder) Flush(ctx context.Context, at time.Time) error {
	if n := len(r.timestamps); len(r.unsent) > 0 && (n == 0 || r.timestamps[n-1].Index < r.newest()) {
		r.addTimestamp(backup.Timestamp{Time: truncateTime(at), Index: r.newest(), Revision: r.lastRevision})
	}
	if err := r.sendPending(ctx); err != nil {
		return err
	}
	for len(r.unsent) > 0 {
		if _, err := r.sendNext(ctx); err != nil {
			return err
		}
	}
	r.unsent = nil
	r.merges = merger{} // a Recorder has no WAL from which to merge segments
	return r.heartbeat(ctx, at, r.lastRevision)
}

// Maintain runs audits and pruning in the background. It reports whether the caller should start a
// new Recorder, because the target has lost objects or a snapshot is due.
func (r *Recorder) Maintain(ctx context.Context) (needsSuccessor bool) {
	if reason := r.session.maintainAudits(ctx); reason != "" && !r.session.uploader.wanted {
		r.log.Warn("starting a new backup generation with a snapshot", "reason", reason)
		r.session.uploader.wanted = true
	}
	r.session.maintainRetention(ctx)
	return r.session.snapshotDue(time.Now())
}

// Close cancels the background tasks.
func (r *Recorder) Close() error { return r.session.close() }
