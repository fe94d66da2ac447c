package ship

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/backup/target"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

const (
	self    = 0x8e9e05c52164694d
	cluster = member.ClusterID(0xcdf818194e3a8c32)
)

// dataDir is the data directory of a single-member cluster.
type dataDir struct {
	dir          string
	segmentBytes int64
	keepSegments int
	writeTime    time.Duration          // in simulated time, so independent of the machine's speed
	tune         func(*replica.Options) // may be nil
}

func newDataDir(t testing.TB) *dataDir {
	h := &dataDir{dir: t.TempDir(), segmentBytes: 64 << 10, keepSegments: -1, writeTime: time.Millisecond}
	testkit.Must(t, os.Mkdir(filepath.Join(h.dir, "snap"), 0o700))
	id := wal.Identity{Member: self, Cluster: uint64(cluster)}
	log := testkit.Value(wal.Create(filepath.Join(h.dir, "wal"), id, h.logOptions()))(t)
	change := &raftpb.ConfChange{Type: new(raftpb.ConfChangeAddNode), NodeId: new(uint64(self)), Context: []byte(`{"id":10276657743932975437,"peerURLs":["http://localhost:2380"],"name":"m"}`)}
	data := testkit.Value(proto.Marshal(change))(t)
	first := &raftpb.Entry{Type: new(raftpb.EntryConfChange), Term: new(uint64(1)), Index: new(uint64(1)), Data: data}
	testkit.Must(t, log.Append(&raftpb.HardState{Term: new(uint64(1)), Commit: new(uint64(1))}, []*raftpb.Entry{first}, true))
	testkit.Must(t, log.Close())
	return h
}

func (h *dataDir) logOptions() wal.Options {
	return wal.Options{SegmentBytes: h.segmentBytes, NoSync: true}
}

// node is a running member. It is used only within synctest.Test, where time does not advance while
// the member or its sender is working. The machine's speed therefore affects neither how the log is
// split into segments nor what a stop interrupts.
type node struct {
	*replica.Replica
	t     testing.TB
	log   *wal.Log
	store *store.File
	stop  func()

	writeTime time.Duration
}

func (h *dataDir) start(t testing.TB) *node {
	t.Helper()
	file := testkit.Value(store.Open(filepath.Join(h.dir, "snap", "db"), store.Options{InitialMmapBytes: 64 << 20, NoSync: true}))(t)
	reader := testkit.Value(file.Read())(t)
	machine, err := state.Load(reader, file.Read, state.Options{MinLeaseTTL: 1})
	testkit.Must(t, errors.Join(err, reader.Close()))
	log := testkit.Value(wal.Open(filepath.Join(h.dir, "wal"), h.logOptions()))(t)
	options := replica.Options{
		Heartbeat: 10 * time.Millisecond, Election: 100 * time.Millisecond, FlushInterval: 5 * time.Millisecond,
		SnapshotCount: 50, MaxSegments: h.keepSegments,
	}
	if h.tune != nil {
		h.tune(&options)
	}
	r := testkit.Value(replica.New(options, replica.Dependencies{Member: self, WAL: log, Store: file, Machine: machine, SnapDir: filepath.Join(h.dir, "snap")}))(t)
	n := &node{Replica: r, t: t, log: log, store: file, writeTime: h.writeTime}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- r.Run(ctx) }()
	n.stop = sync.OnceFunc(func() {
		cancel()
		if err := errors.Join(<-ended, log.Close(), file.Close()); err != nil {
			t.Error(err)
		}
	})
	t.Cleanup(n.stop)
	eventually(t, "the member leads", func() bool { return r.Status().Leading() && r.View().Term == r.Status().Term })
	return n
}

func (n *node) do(r *state.Request) any {
	n.t.Helper()
	reply := testkit.Value(n.Propose(context.Background(), r, nil))(n.t)
	time.Sleep(n.writeTime)
	return reply
}

func (n *node) put(key, value string) {
	n.t.Helper()
	n.do(&state.Request{Put: &pb.PutRequest{Key: []byte(key), Value: []byte(value)}})
}

func (n *node) flush() {
	n.t.Helper()
	image := testkit.Value(n.Copy(context.Background()))(n.t)
	testkit.Must(n.t, image.Close())
}

// fastOptions returns options with which segments and snapshots are sent frequently.
func fastOptions() Options {
	return Options{
		Interval: 10 * time.Millisecond, TimestampInterval: time.Millisecond, SegmentBytes: 2000, SnapshotBytes: 3000,
		SnapshotRate: 1 << 30, MinLeaseTTL: 1, MergeFrom: 1 << 30,
	}
}

// send starts backing up the member to a directory, waits for the first snapshot, and returns a
// function that stops the sender.
func (n *node) send(dir string, o Options) (stop func()) {
	n.t.Helper()
	w := n.backUp(dir, nil, o)
	eventually(n.t, "there is a snapshot", func() bool { return snapshots(dir) > 0 })
	return w.stop
}

// sendRest runs a sender until the backup has all entries.
func (n *node) sendRest(dir string, o Options) {
	n.t.Helper()
	stop := n.send(dir, o)
	n.awaitSent(dir, o.Keys...)
	stop()
}

// awaitSent waits until the newest generation contains all entries that the member has applied.
func (n *node) awaitSent(dir string, keys ...*backup.Key) {
	n.t.Helper()
	eventually(n.t, "the backup has all entries", func() bool {
		newest, _ := history(n.t, dir, keys...).Generations[0].Newest()
		return newest.Last >= n.View().Applied
	})
}

// eventually checks a condition whenever all goroutines are blocked, so that it never sees a
// partially written object.
func eventually(t testing.TB, what string, holds func() bool) {
	t.Helper()
	// Some conditions also write, and testkit's growing polling interval would make those writes
	// too rare.
	for end := time.Now().Add(3 * maxBackoff); ; time.Sleep(time.Millisecond) {
		if synctest.Wait(); holds() {
			return
		}
		if time.Now().After(end) {
			t.Fatalf("never: %s", what)
		}
	}
}

func dirTarget(t testing.TB, dir string) target.Target {
	t.Helper()
	return testkit.Value(target.Parse("file://" + dir))(t)
}

func history(t testing.TB, dir string, keys ...*backup.Key) *backup.History {
	t.Helper()
	return testkit.Value(backup.List(t.Context(), dirTarget(t, dir), keys))(t)
}

// copyDir returns a temporary copy of a directory.
func copyDir(t testing.TB, from string) string {
	dir := t.TempDir()
	testkit.Must(t, os.CopyFS(dir, os.DirFS(from)))
	return dir
}

func testKey(n byte) *backup.Key { return backup.NewKey(bytes.Repeat([]byte{n}, backup.KeyBytes)) }

// testShipper returns a shipper without a member.
func testShipper(at target.Target, generation string) *shipper {
	s := newShipper(destination{archive: backup.Archive{Target: at, Cluster: cluster.String(), Keys: nil}, name: "test", metrics: newMetrics(nil, true).of("test")}, new(atomic.Uint64))
	s.generation = generation
	return s
}

// snapshots returns the number of snapshots in the newest generation.
func snapshots(dir string) int {
	h, err := backup.Open(context.Background(), "file://"+dir, nil)
	if err != nil || len(h.Generations) == 0 {
		return 0
	}
	return len(h.Generations[0].Snapshots)
}

func hashOf(t testing.TB, keys *mvcc.View) backup.KeysHash {
	t.Helper()
	hash, compacted, revision, err := keys.HashKV(0)
	testkit.Must(t, err)
	return backup.KeysHash{Revision: revision, Compacted: compacted, Hash: hash}
}

// tryRebuild restores a point in time and returns a view of the resulting database.
func tryRebuild(t testing.TB, h *backup.History, goal backup.PointInTime) (made restore.Rebuilt, _ *state.View, _ error) {
	t.Helper()
	path := filepath.Join(t.TempDir(), "db")
	plan, err := restore.NewPlan(t.Context(), h, goal)
	if err == nil {
		made, err = plan.Rebuild(t.Context(), path, nil)
	}
	if err != nil {
		return made, nil, err
	}
	file := testkit.Value(store.Open(path, store.Options{InitialMmapBytes: 64 << 20}))(t)
	t.Cleanup(func() { testkit.Must(t, file.Close()) })
	return made, testkit.Value(loadView(file, backup.StateOptions{MinLeaseTTL: 1}))(t), nil
}

func rebuild(t testing.TB, h *backup.History, goal backup.PointInTime) (restore.Rebuilt, *state.View) {
	t.Helper()
	made, view, err := tryRebuild(t, h, goal)
	if err != nil {
		t.Fatalf("%v: %v", goal, err)
	}
	return made, view
}

// restoreError returns the error of restoring a point in time.
func restoreError(t testing.TB, dir string, goal backup.PointInTime, keys ...*backup.Key) error {
	t.Helper()
	_, _, err := tryRebuild(t, history(t, dir, keys...), goal)
	return err
}

func valueOf(t testing.TB, view *state.View, key string) string {
	t.Helper()
	reply := testkit.Value(view.Range(&pb.RangeRequest{Key: []byte(key)}))(t)
	if len(reply.KVs) == 0 {
		return ""
	}
	kv := testkit.Value(mvcc.Parse(reply.KVs[0]))(t)
	return string(kv.Value)
}

// encoded returns entries in the WAL's encoding.
func encoded(all []*raftpb.Entry) (out []wal.Encoded) {
	for _, e := range all {
		out = append(out, encodeEntry(e))
	}
	return out
}
