package backup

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

	"kvd/internal/entries"
	"kvd/internal/state"
	"kvd/internal/store"
	"kvd/internal/wal"
)

// Recorder backs up a cluster whose log is out of reach: with a database that a member has given
// away, and the events since. It makes entries of the events, which change the keys alike. It is
// for one goroutine.
type Recorder struct {
	*shipper
	session      *session
	header       *pb.RequestHeader // of a user who may do everything
	leases       map[int64]bool    // that the entries so far know
	lastRevision int64             // revision of the newest entry

	compacted int64 // up to here the past is gone
	users     users
}

// users tells states of users and roles apart.
type users struct {
	enabled  bool
	revision uint64
}

// NewRecorder makes the target that a URL names the cluster's.
func NewRecorder(ctx context.Context, url, cluster string, o Options, log *slog.Logger) (*Recorder, error) {
	o.complete()
	d, err := newDestination(url, cluster, o, newMetrics(nil, false), log)
	if err != nil {
		return nil, err
	}
	s := newSession(d, 0, &faults{destination: d}, new(atomic.Uint64))
	return &Recorder{shipper: s.shipper, session: s}, d.claim(ctx)
}

// Begin begins a generation with the database at path, and returns the revision that it has.
// Events behind that are to follow. A recorder has one generation.
func (r *Recorder) Begin(ctx context.Context, path string) (revision int64, err error) {
	all, err := generationsAt(ctx, r.at)
	if err != nil {
		return 0, err
	}
	file, err := store.Open(path, store.Options{NoSync: true})
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	settings := stateOptions{MinLeaseTTL: 1, Recorded: true}
	known, err := newReplay(file, settings)
	if err != nil {
		return 0, err
	}
	image, err := file.Copy()
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, image.Close()) }()
	r.generation = nextGeneration(all)
	p, h, err := r.describeSnapshot(r.generation, image, settings)
	if err != nil {
		return 0, err
	}
	if p.Size, err = r.sendSnapshot(ctx, p, h, image); err != nil {
		return 0, fmt.Errorf("send %s: %w", p, err)
	}
	r.snapshot, r.lastRevision, r.session.term = p, p.Revision, h.Term
	r.outbox = outboxAfter(p, encodeEntry(&raftpb.Entry{Index: &p.Last, Term: &h.Term}))
	r.lastTime = time.Now()
	r.session.startAudits(nil)
	r.log.Info("sent a snapshot for the backup", "target", r.name, "generation", r.generation, "revision", p.Revision)
	return p.Revision, r.initFrom(known.machine.View())
}

// initFrom begins with what the cluster had. Whatever an alarm refused then, the events that come
// were allowed.
func (r *Recorder) initFrom(view *state.View) error {
	r.header, r.leases = nil, map[int64]bool{}
	r.compacted, r.users = view.Keys.Compacted(), users{view.Users.Enabled(), view.Users.Revision()}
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

// append makes the next entry. It makes a revision, unless that is 0.
func (r *Recorder) append(revision int64, request *state.Request) error {
	header := &pb.RequestHeader{ID: uint64(revision)}
	if r.header != nil {
		header.Username, header.AuthRevision = r.header.Username, r.header.AuthRevision
	}
	request.Header = header
	data, err := state.Encode(request, nil)
	if err != nil {
		return err
	}
	index, term := r.newest()+1, r.session.term
	r.unsent = append(r.unsent, encodeEntry(&raftpb.Entry{Index: &index, Term: &term, Data: data}))
	return nil
}

// newest returns the last entry that was made.
func (r *Recorder) newest() uint64 { return r.sent + uint64(len(r.unsent)) }

// encodeEntry returns an entry as the log of a member has it.
func encodeEntry(e *raftpb.Entry) wal.Encoded {
	return wal.Encoded{Index: e.GetIndex(), Term: e.GetTerm(), Bytes: entries.Append(nil, e)}
}

// Add takes the events of one revision. TTL returns for how long a lease was granted; it is
// asked for leases that are new.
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

// Compacted returns the revision up to which the past is gone; less than 1 if all of it is there.
func (r *Recorder) Compacted() int64 { return r.compacted }

// Compact takes notice that the cluster has compacted its past. What it has not heard of yet it leaves
// for the next time.
func (r *Recorder) Compact(revision int64) error {
	if revision <= r.compacted || revision > r.lastRevision {
		return nil
	}
	r.compacted = revision
	return r.append(0, &state.Request{Compaction: &pb.CompactionRequest{Revision: revision}})
}

// HasUsers reports whether the snapshot has the users and roles that the cluster has.
func (r *Recorder) HasUsers(enabled bool, revision uint64) bool {
	return r.users == users{enabled, revision}
}

// Waiting returns how many bytes of entries wait in memory.
func (r *Recorder) Waiting() int { return sizeOf(r.unsent) }

// Flush sends what waits. The cluster had nothing newer at that time. What could not be sent
// waits on.
func (r *Recorder) Flush(ctx context.Context, at time.Time) error {
	if n := len(r.timestamps); len(r.unsent) > 0 && (n == 0 || r.timestamps[n-1].Index < r.newest()) {
		r.addTimestamp(Timestamp{Time: millisecond(at), Index: r.newest(), Revision: r.lastRevision})
	}
	if err := r.sendWaiting(ctx); err != nil {
		return err
	}
	for len(r.unsent) > 0 {
		if _, err := r.sendNext(ctx); err != nil {
			return err
		}
	}
	r.unsent, r.merges = nil, merges{} // it has no log to merge parts from
	return r.heartbeat(ctx, at, r.lastRevision)
}

// Maintain audits the target and removes old parts now and then, beside the caller's work. It reports
// whether another Recorder should begin a generation: the target has lost parts, or a restore would have
// much to apply.
func (r *Recorder) Maintain(ctx context.Context) (anew bool) {
	if reason := r.session.maintainAudits(ctx); reason != "" && !r.session.uploader.wanted {
		r.log.Warn("the backup begins anew with a snapshot", "reason", reason)
		r.session.uploader.wanted = true
	}
	r.session.maintainRetention(ctx)
	return r.session.snapshotDue(time.Now())
}

// Close ends the recorder.
func (r *Recorder) Close() error { return r.session.close() }
