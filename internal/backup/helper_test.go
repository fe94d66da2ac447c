package backup

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/backup/target"
	"kvd/internal/entries"
	"kvd/internal/member"
	"kvd/internal/mvcc"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/store"
	"kvd/internal/wal"
)

const (
	self    = 0x8e9e05c52164694d
	cluster = member.ClusterID(0xcdf818194e3a8c32)
)

func ok(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// home is the data directory of a member that is alone.
type home struct {
	dir          string
	segmentBytes int64
	keepSegments int
	writeTime    time.Duration          // by the test's clock, on a fast machine as on a slow one
	tune         func(*replica.Options) // nil: nothing else
}

func newHome(t testing.TB) *home {
	h := &home{dir: t.TempDir(), segmentBytes: 64 << 10, keepSegments: -1, writeTime: time.Millisecond}
	ok(t, os.Mkdir(filepath.Join(h.dir, "snap"), 0o700))
	id := wal.Identity{Member: self, Cluster: uint64(cluster)}
	log, err := wal.Create(filepath.Join(h.dir, "wal"), id, h.logOptions())
	ok(t, err)
	change := &raftpb.ConfChange{Type: new(raftpb.ConfChangeAddNode), NodeId: new(uint64(self)), Context: []byte(`{"id":10276657743932975437,"peerURLs":["http://localhost:2380"],"name":"m"}`)}
	data, err := protoMarshal(change)
	ok(t, err)
	first := &raftpb.Entry{Type: new(raftpb.EntryConfChange), Term: new(uint64(1)), Index: new(uint64(1)), Data: data}
	ok(t, log.Append(&raftpb.HardState{Term: new(uint64(1)), Commit: new(uint64(1))}, []*raftpb.Entry{first}, true))
	ok(t, log.Close())
	return h
}

func (h *home) logOptions() wal.Options {
	return wal.Options{SegmentBytes: h.segmentBytes, NoSync: true}
}

// node is a member that runs, always within synctest.Test: the clock stands while the member or its sender
// works, so the speed of the machine decides neither how the log is cut into parts nor what a stop interrupts.
type node struct {
	*replica.Replica
	t     testing.TB
	log   *wal.Log
	store *store.File
	stop  func()

	writeTime time.Duration
}

func (h *home) start(t testing.TB) *node {
	t.Helper()
	file, err := store.Open(filepath.Join(h.dir, "snap", "db"), store.Options{InitialMmapBytes: 64 << 20, NoSync: true})
	ok(t, err)
	reader, err := file.Read()
	ok(t, err)
	machine, err := state.Load(reader, file.Read, state.Options{MinLeaseTTL: 1})
	ok(t, errors.Join(err, reader.Close()))
	log, err := wal.Open(filepath.Join(h.dir, "wal"), h.logOptions())
	ok(t, err)
	options := replica.Options{
		Heartbeat: 10 * time.Millisecond, Election: 100 * time.Millisecond, FlushInterval: 5 * time.Millisecond,
		SnapshotCount: 50, MaxSegments: h.keepSegments,
	}
	if h.tune != nil {
		h.tune(&options)
	}
	r, err := replica.New(options, replica.Dependencies{Member: self, Log: log, Store: file, Machine: machine, SnapDir: filepath.Join(h.dir, "snap")})
	ok(t, err)
	n := &node{Replica: r, t: t, log: log, store: file, writeTime: h.writeTime}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- r.Run(ctx) }()
	running := true
	n.stop = func() {
		if running {
			running = false
			cancel()
			if err := errors.Join(<-ended, log.Close(), file.Close()); err != nil {
				t.Error(err)
			}
		}
	}
	t.Cleanup(n.stop)
	eventually(t, "the member leads", func() bool { return r.Status().Leading() && r.View().Term == r.Status().Term })
	return n
}

func (n *node) do(r *state.Request) any {
	n.t.Helper()
	reply, err := n.Propose(context.Background(), r, nil)
	ok(n.t, err)
	time.Sleep(n.writeTime)
	return reply
}

func (n *node) put(key, value string) {
	n.t.Helper()
	n.do(&state.Request{Put: &pb.PutRequest{Key: []byte(key), Value: []byte(value)}})
}

func (n *node) flush() {
	n.t.Helper()
	image, err := n.Copy(context.Background())
	ok(n.t, err)
	ok(n.t, image.Close())
}

// quick sends parts and snapshots often.
func quick() Options {
	return Options{
		Interval: 10 * time.Millisecond, TimestampInterval: time.Millisecond, PartBytes: 2000, SnapshotBytes: 3000,
		SnapshotRate: 1 << 30, MinLeaseTTL: 1, MergeFrom: 1 << 30,
	}
}

// send backs up the member to a directory, and returns what ends that.
func (n *node) send(dir string, o Options) (stop func()) {
	n.t.Helper()
	_, stop = n.sender(dir, o)
	return stop
}

func (n *node) sender(dir string, o Options) (s *Sender, stop func()) {
	return n.sendTo(dir, nil, o)
}

// sendTo backs up the member to a directory by way of a target, unless that is nil.
func (n *node) sendTo(dir string, by target.Target, o Options) (s *Sender, stop func()) {
	n.t.Helper()
	logger := slog.New(slog.DiscardHandler)
	if os.Getenv("KVD_TEST_LOG") != "" {
		logger = slog.New(slog.NewTextHandler(os.Stderr, nil))
	}
	s, err := New([]string{"file://" + dir}, o, Dependencies{Replica: n.Replica, Log: n.log, Cluster: cluster, Logger: logger})
	ok(n.t, err)
	if by != nil {
		s.streams[0].at.Target = by
	}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- s.Run(ctx) }()
	running := true
	stop = func() {
		if running {
			running = false
			cancel()
			ok(n.t, <-ended)
		}
	}
	n.t.Cleanup(stop)
	pass(o.TimestampInterval) // its first round
	return s, stop
}

// sendRest has another sender go on until the backup has all.
func (n *node) sendRest(dir string, o Options) {
	n.t.Helper()
	_, stop := n.sender(dir, o)
	eventually(n.t, "the backup has all", func() bool {
		newest, _ := history(n.t, dir, o.Keys...).Generations[0].newest()
		return newest.Last >= n.View().Applied
	})
	stop()
}

// eventually checks a condition whenever all goroutines are blocked, so that it sees no half-written part.
func eventually(t testing.TB, what string, ok func() bool) {
	t.Helper()
	synctest.Wait()
	for end := time.Now().Add(3 * maxBackoff); !ok(); pass(time.Millisecond) { // a sender pauses after a failure
		if time.Now().After(end) {
			t.Fatalf("never: %s", what)
		}
	}
}

func history(t testing.TB, dir string, keys ...*Key) *History {
	t.Helper()
	at, err := target.Parse("file://" + dir)
	ok(t, err)
	h, err := List(context.Background(), at, keys)
	ok(t, err)
	return h
}

// snapshots counts those of the newest generation.
func snapshots(dir string) int {
	at, err := target.Parse("file://" + dir)
	if err != nil {
		return 0
	}
	h, err := List(context.Background(), at, nil)
	if err != nil || len(h.Generations) == 0 {
		return 0
	}
	return len(h.Generations[0].Snapshots)
}

// hashed is what a member answers about its keys.
type hashed struct {
	hash                uint32
	revision, compacted int64
}

func hashOf(t testing.TB, keys *mvcc.View) hashed {
	t.Helper()
	hash, compacted, revision, err := keys.HashKV(0)
	ok(t, err)
	return hashed{hash, revision, compacted}
}

// rebuild makes a database of a moment, and returns what it holds.
func rebuild(t testing.TB, h *History, goal PointInTime) (Rebuilt, *state.View) {
	t.Helper()
	plan, err := h.Plan(context.Background(), goal)
	ok(t, err)
	path := filepath.Join(t.TempDir(), "db")
	made, err := plan.Rebuild(context.Background(), path, nil)
	if err != nil {
		t.Fatalf("%v: %v", goal, err)
	}
	file, err := store.Open(path, store.Options{InitialMmapBytes: 64 << 20})
	ok(t, err)
	t.Cleanup(func() { ok(t, file.Close()) })
	reader, err := file.Read()
	ok(t, err)
	defer reader.Close()
	return made, viewOf(t, file, reader)
}

// viewOf returns what a database holds.
func viewOf(t testing.TB, file *store.File, reader store.Reader) *state.View {
	t.Helper()
	machine, err := state.Load(reader, file.Read, state.Options{MinLeaseTTL: 1})
	ok(t, err)
	return machine.View()
}

func valueOf(t testing.TB, view *state.View, key string) string {
	t.Helper()
	reply, err := view.Range(&pb.RangeRequest{Key: []byte(key)})
	ok(t, err)
	if len(reply.KVs) == 0 {
		return ""
	}
	kv, err := mvcc.Parse(reply.KVs[0])
	ok(t, err)
	return string(kv.Value)
}

// encoded returns entries as the log has them.
func encoded(all []*raftpb.Entry) (out []wal.Encoded) {
	for _, e := range all {
		out = append(out, wal.Encoded{Index: e.GetIndex(), Term: e.GetTerm(), Bytes: entries.Append(nil, e)})
	}
	return out
}
