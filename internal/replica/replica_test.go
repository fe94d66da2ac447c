package replica

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

const self = 0x8e9e05c52164694d

// testMember is a data directory. It outlives the replicas that run on it.
type testMember struct {
	dir     string
	options Options
	wal     wal.Options
	store   store.Options
	publish func(*mvcc.View, int64, []*mvcc.Event)
	onRead  func() // called before rows are read
	onLoad  func() // called before a state machine is loaded from another member's store
	walPath string // overrides the WAL's location in dir
	verbose bool
	logged  io.Writer // receives the log lines; may be nil
	metrics *Metrics
	self    uint64
	send    func([]*raftpb.Message)

	allowCheckpoints func(member.View) bool
	connected        func() int
	linked           func(member.ID, time.Time) bool
	tokens           func([]state.TokenChange)
	sendSnapshot     func(*raftpb.Message, *store.Copy)
}

// A request's timeout includes twice the election timeout. In real time that must be long, because
// a busy machine may stall for seconds.
const (
	longElection  = 30 * time.Second
	shortElection = 100 * time.Millisecond // for simulated time
)

func newTestMember(t testing.TB) *testMember {
	h := &testMember{dir: t.TempDir(), self: self, options: Options{Heartbeat: 10 * time.Millisecond, Election: longElection, PreVote: true}}
	h.store.InitialMmapBytes = 64 << 20
	h.wal.SegmentBytes = 1 << 20
	h.makeDirs(t)
	h.createLog(t, self)
	return h
}

// newTestMemberWithDefaultTicks is for tests that simulate many minutes, because each tick costs a round
// of the loop.
func newTestMemberWithDefaultTicks(t testing.TB) *testMember {
	h := newTestMember(t)
	h.options.Heartbeat, h.options.Election = 100*time.Millisecond, time.Second
	return h
}

func (h *testMember) makeDirs(t testing.TB) { testkit.Must(t, os.MkdirAll(h.snapDir(), 0o700)) }

func (h *testMember) walDir() string {
	if h.walPath != "" {
		return h.walPath
	}
	return filepath.Join(h.dir, "wal")
}
func (h *testMember) snapDir() string { return filepath.Join(h.dir, "snap") }

// runningMember is a replica that runs on a testMember's files.
type runningMember struct {
	*Replica
	t     testing.TB
	log   *wal.Log
	store *store.File
	stop  context.CancelFunc
	ended chan struct{}
	err   error // the result of Run; valid once ended is closed
	once  sync.Once
}

// load opens the files.
func (h *testMember) load(t testing.TB) (*store.File, *state.Machine, *wal.Log) {
	t.Helper()
	file := testkit.Value(store.Open(filepath.Join(h.snapDir(), "db"), h.store))(t)
	reader := testkit.Value(file.Read())(t)
	machine, err := state.Load(reader, func() (store.Reader, error) {
		if h.onRead != nil {
			h.onRead()
		}
		return file.Read()
	}, state.Options{MinLeaseTTL: 1})
	testkit.Must(t, err)
	testkit.Must(t, reader.Close())
	log := testkit.Value(wal.Open(h.walDir(), h.wal))(t)
	return file, machine, log
}

func (h *testMember) open(t testing.TB) *runningMember {
	t.Helper()
	file, machine, log := h.load(t)
	p := Dependencies{
		Member: h.self, WAL: log, Store: file, Machine: machine, SnapDir: h.snapDir(),
		Publish: h.publish, Send: h.send, Metrics: h.metrics, SendSnapshot: h.sendSnapshot, Connected: h.connected,
		AllowCheckpoints: h.allowCheckpoints, Tokens: h.tokens, Linked: h.linked, SampleFile: h.dir + "/ages",
		Load: func(open func() (store.Reader, error)) (*state.Machine, error) {
			if h.onLoad != nil {
				h.onLoad()
			}
			reader, err := open()
			if err != nil {
				return nil, err
			}
			defer reader.Close()
			return state.Load(reader, file.Read, state.Options{MinLeaseTTL: 1})
		},
	}
	if h.logged != nil {
		p.Logger = slog.New(slog.NewTextHandler(h.logged, nil))
	}
	if h.verbose {
		p.Logger = slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelDebug}))
	}
	r := testkit.Value(New(h.options, p))(t)
	return &runningMember{Replica: r, t: t, log: log, store: file, ended: make(chan struct{})}
}

func (h *testMember) start(t testing.TB) *runningMember {
	t.Helper()
	r := h.open(t)
	ctx, stop := context.WithCancel(context.Background())
	r.stop = stop
	go func() {
		defer close(r.ended)
		r.err = r.Run(ctx)
	}()
	t.Cleanup(r.close)
	return r
}

// close stops the replica and closes its files.
func (r *runningMember) close() {
	r.once.Do(func() {
		r.stop()
		<-r.ended
		if err := r.log.Close(); err != nil && r.err == nil {
			r.t.Errorf("close log: %v", err)
		}
		if err := r.store.Close(); err != nil && r.err == nil {
			r.t.Errorf("close store: %v", err)
		}
	})
}

func putRequest(key, value string) *state.Request {
	return &state.Request{Put: &pb.PutRequest{Key: []byte(key), Value: []byte(value)}}
}

func (r *runningMember) put(key, value string) (int64, error) {
	reply, err := r.Propose(context.Background(), putRequest(key, value), nil)
	if err != nil {
		return 0, err
	}
	return reply.(*state.PutReply).Revision, nil
}

func (r *runningMember) mustPut(key, value string) int64 {
	r.t.Helper()
	rev, err := r.put(key, value)
	if err != nil {
		r.t.Fatalf("put %s: %v", key, err)
	}
	return rev
}

func (r *runningMember) get(key string) (value string, ok bool) {
	r.t.Helper()
	reply, err := r.View().Range(&pb.RangeRequest{Key: []byte(key)})
	for errors.Is(err, mvcc.ErrViewTooOld) { // A snapshot is being installed.
		reply, err = r.View().Range(&pb.RangeRequest{Key: []byte(key)})
	}
	testkit.Must(r.t, err)
	if len(reply.KVs) == 0 {
		return "", false
	}
	kv := testkit.Value(mvcc.Parse(reply.KVs[0]))(r.t)
	return string(kv.Value), true
}

func TestBacklogThatWasLeftOnDiskIsApplied(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newTestMember(t)
		h.options.FlushInterval = time.Hour
		r := h.start(t)
		for range 20 {
			r.mustPut("k", string(make([]byte, 100<<10)))
		}
		synctest.Wait()
		crashed := h.clone(t)
		crashed.wal.LoadBytes = 200 << 10
		if rev := crashed.start(t).mustPut("k", "v"); rev != 22 {
			t.Errorf("revision %d, want 22", rev)
		}
	})
}

func TestMetadataChangesAreSignaledButPutsAreNot(t *testing.T) {
	r := newTestMember(t).start(t)
	r.mustPut("k", "v")
	for _, request := range []*state.Request{
		{Put: &pb.PutRequest{Key: []byte("k")}},
		setVersion("3.7.0"),
		{Alarm: &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_CORRUPT}},
	} {
		changed := r.MetadataChanged()
		testkit.Value(r.Propose(t.Context(), request, nil))(t)
		isSignaled := false
		select {
		case <-changed:
			isSignaled = true
		default:
		}
		if want := request.Put == nil; isSignaled != want {
			t.Errorf("%v: signaled is %t, want %t", request, isSignaled, want)
		}
	}
}

func TestPutIsReadBack(t *testing.T) {
	r := newTestMember(t).start(t)
	if rev := r.mustPut("k", "v"); rev != 2 {
		t.Errorf("revision %d, want 2", rev)
	}
	testkit.Must(t, r.Barrier(t.Context()))
	if v, _ := r.get("k"); v != "v" {
		t.Errorf("got %q", v)
	}
	if s := r.Status(); !s.Leading() || s.Leader != self || s.Applied < 3 {
		t.Errorf("status %+v", s)
	}
}

func TestReplicaResumesAfterRestart(t *testing.T) {
	h := newTestMember(t)
	for round := range 3 {
		r := h.start(t)
		for i := range 50 {
			r.mustPut(fmt.Sprintf("k%d", i), fmt.Sprint(round))
		}
		r.close()
		testkit.Must(t, r.err)
		if s := r.Status(); s.Stored != s.Applied {
			t.Errorf("stopped with the store at %d, applied %d", s.Stored, s.Applied)
		}
	}
	r := h.start(t)
	testkit.Must(t, r.Barrier(t.Context()))
	if v, _ := r.get("k49"); v != "2" {
		t.Errorf("got %q, want 2", v)
	}
	if rev := r.mustPut("x", ""); rev != 152 {
		t.Errorf("revision %d, want 152", rev)
	}
}

// Without a flush the store is empty, so all data comes from the WAL.
func TestAcknowledgedPutsSurviveCrashWithoutFlush(t *testing.T) {
	h := newTestMember(t)
	h.options.FlushInterval = time.Hour
	r := h.start(t)
	for i := range 100 {
		r.mustPut(fmt.Sprintf("k%d", i), "v")
	}
	if s := r.Status(); s.Stored != 0 {
		t.Fatalf("the store is at %d; the test is about one that is behind", s.Stored)
	}
	copied := h.clone(t)
	again := copied.start(t)
	testkit.Must(t, again.Barrier(t.Context()))
	for i := range 100 {
		if _, ok := again.get(fmt.Sprintf("k%d", i)); !ok {
			t.Fatalf("k%d is lost", i)
		}
	}
	if rev := again.View().Keys.Revision(); rev != 101 {
		t.Errorf("revision %d, want 101: replay is not exact", rev)
	}
}

// clone copies the files as they are now, as a crash would leave them.
func (h *testMember) clone(t testing.TB) *testMember {
	t.Helper()
	c := *h
	c.dir = t.TempDir()
	testkit.Must(t, os.CopyFS(c.dir, os.DirFS(h.dir)))
	return &c
}

func TestOversizedRequestIsRejected(t *testing.T) {
	h := newTestMember(t)
	h.options.MaxRequestBytes = 1000
	r := h.start(t)
	if _, err := r.put("k", string(make([]byte, 1000))); !errors.Is(err, ErrTooLarge) {
		t.Errorf("got %v", err)
	}
	r.mustPut("k", string(make([]byte, 900)))
}

func TestStoppedReplicaRejectsRequests(t *testing.T) {
	r := newTestMember(t).start(t)
	r.mustPut("k", "v")
	r.close()
	if _, err := r.put("k", "v"); !errors.Is(err, ErrStopped) {
		t.Errorf("put: %v", err)
	}
	if _, err := r.Renew(t.Context(), 1, lease.Observation{}); !errors.Is(err, ErrStopped) {
		t.Errorf("renew: %v", err)
	}
	if err := r.Flush(t.Context()); !errors.Is(err, ErrStopped) {
		t.Errorf("flush: %v", err)
	}
}

func TestConcurrentProposalsGetTheirOwnReplies(t *testing.T) {
	h := newTestMember(t)
	var events []*mvcc.Event
	var at int64
	h.publish = func(view *mvcc.View, rev int64, es []*mvcc.Event) {
		if view.Revision() != rev || rev <= at {
			t.Errorf("published %d after %d with a view of %d", rev, at, view.Revision())
		}
		at = rev
		events = append(events, es...)
	}
	r := h.start(t)
	const callers, each = 500, 8
	revs := make([]map[int64]string, callers)
	var all sync.WaitGroup
	for c := range callers {
		revs[c] = map[int64]string{}
		all.Go(func() {
			for i := range each {
				key := fmt.Sprintf("c%d-%d", c, i)
				rev, err := r.put(key, "v")
				if err != nil {
					t.Error(err)
					return
				}
				revs[c][rev] = key
				if _, ok := r.get(key); !ok {
					t.Errorf("%s is acknowledged and not in the view", key)
				}
			}
		})
	}
	all.Wait()
	r.close()
	if len(events) != callers*each {
		t.Fatalf("%d events, want %d", len(events), callers*each)
	}
	owner := map[int64]string{}
	for _, e := range events {
		owner[e.Revision().Main] = e.Key()
	}
	for _, m := range revs {
		for rev, key := range m {
			if owner[rev] != key {
				t.Fatalf("%s got revision %d, which is %s", key, rev, owner[rev])
			}
		}
	}
}

func TestCanceledRequestIsNotProposed(t *testing.T) {
	r := newTestMember(t).start(t)
	r.mustPut("k", "v")
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := r.Propose(ctx, putRequest("k", "w"), nil); !errors.Is(err, context.Canceled) {
		t.Errorf("got %v", err)
	}
	if v, _ := r.get("k"); v != "v" {
		t.Errorf("proposed all the same: %q", v)
	}
}

func TestFlushCommitsAppliedRows(t *testing.T) {
	h := newTestMember(t)
	h.options.FlushInterval = time.Hour
	r := h.start(t)
	r.mustPut("k", "v")
	index := r.View().Applied
	testkit.Must(t, r.Flush(t.Context()))
	reader := testkit.Value(r.store.Read())(t)
	defer reader.Close()
	if got := reader.ConsistentIndex().Index; got < index {
		t.Errorf("consistent index %d, want %d", got, index)
	}
	row := reader.Value(store.Key, mvcc.Revision{Main: 2}.AppendRowKey(nil))
	if !bytes.Contains(row, []byte("v")) {
		t.Errorf("row %q", row)
	}
}

func TestCopyIncludesAcknowledgedWrites(t *testing.T) {
	h := newTestMember(t)
	h.options.FlushInterval = time.Hour
	r := h.start(t)
	rev := r.mustPut("k", "v")
	image := testkit.Value(r.Copy(t.Context()))(t)
	defer image.Close()
	if image.Value(store.Key, mvcc.Revision{Main: rev}.AppendRowKey(nil)) == nil {
		t.Error("the put is not in the copy")
	}
	testkit.Must(t, r.Defragment(t.Context()))
	r.mustPut("l", "v")
}

func TestPendingDoesNotCountCommittedRowsTwice(t *testing.T) {
	r := newTestMember(t).start(t)
	r.mustPut("k", "v")
	f, file := r.flusher, r.deps.Store
	// runs on the only goroutine that commits
	testkit.Must(t, f.runAfterFlush(t.Context(), func(context.Context) error {
		f.mu.Lock()
		f.committing, f.measuredBefore = 1000, file.MeasurementCount()
		f.mu.Unlock()
		if got := r.Pending(); got != 1000 {
			t.Errorf("while they are committed %d bytes are pending", got)
		}
		v := r.View()
		err := file.Commit(store.ConsistentIndex{Index: v.Applied, Term: v.Term}, &store.Batch{})
		if got := r.Pending(); got != 0 {
			t.Errorf("when the file has them %d bytes are pending", got)
		}
		return err
	}))
}

// The test applies the WAL of a member that etcd 3.5 created, from its first entry on.
func TestLegacyRequestsOfEtcd35AreApplied(t *testing.T) {
	old := filepath.Join(t.TempDir(), "wal")
	testkit.Must(t, os.CopyFS(old, os.DirFS(filepath.Join("..", "bootstrap", "offline", "testdata", "etcd-3.5", "member", "wal"))))
	h := newTestMember(t)
	log := testkit.Value(wal.Open(h.walDir(), h.wal))(t)
	var entries []*raftpb.Entry
	testkit.Must(t, wal.Dump(old, func(r wal.Record) error {
		if r.Kind == wal.KindEntry && r.Entry.GetIndex() > 1 { // The first entry adds a different member.
			r.Entry.Data = bytes.Replace(r.Entry.Data, []byte("e2cb0d5a74f1f5ba"), []byte(member.ID(self).String()), 1)
			entries = append(entries, r.Entry)
		}
		return nil
	}))
	testkit.Must(t, log.Append(&raftpb.HardState{Term: new(uint64(2)), Vote: new(uint64(self)), Commit: new(uint64(6))}, entries, true))
	testkit.Must(t, log.Close())

	r := h.start(t)
	testkit.Must(t, r.Barrier(t.Context()))
	if b, _ := r.get("b"); b != "2" {
		t.Errorf("b is %q", b)
	}
	testkit.Must(t, r.Flush(t.Context()))
	r.close()
	file, machine, log := h.load(t)
	defer file.Close()
	defer log.Close()
	if applied, _ := machine.Applied(); applied < 7 || machine.Revision() != 3 {
		t.Errorf("the database is at entry %d, revision %d", applied, machine.Revision())
	}
	m, _ := machine.Members().Member(self)
	if version := machine.Members().ClusterVersion().String(); version != "3.5.0" || m.Name != "n1" || len(m.ClientURLs) != 1 {
		t.Errorf("the cluster version is %s, and the member is %+v", version, m)
	}
}
