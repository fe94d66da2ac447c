// Package backuptest helps to test the packages of internal/backup. It runs a single member, builds
// backups object by object, and restores them. It does not import package ship, so that ship's own
// tests can use it; package shiptest adds a sender for the others.
package backuptest

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/backup"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

// The identity of the member.
const (
	MemberID  = 0x8e9e05c52164694d
	ClusterID = member.ClusterID(0xcdf818194e3a8c32)
)

// DataDir is the data directory of a single-member cluster.
type DataDir struct {
	Dir          string
	SegmentBytes int64
	KeepSegments int
	WriteTime    time.Duration          // in simulated time, so independent of the machine's speed
	Tune         func(*replica.Options) // may be nil
}

// NewDataDir returns a data directory with a bootstrapped WAL.
func NewDataDir(t testing.TB) *DataDir {
	d := &DataDir{Dir: t.TempDir(), SegmentBytes: 64 << 10, KeepSegments: -1, WriteTime: time.Millisecond}
	testkit.Must(t, os.Mkdir(filepath.Join(d.Dir, "snap"), 0o700))
	id := wal.Identity{Member: MemberID, Cluster: uint64(ClusterID)}
	log := testkit.Value(wal.Create(filepath.Join(d.Dir, "wal"), id, d.logOptions()))(t)
	attributes := `{"id":10276657743932975437,"peerURLs":["http://localhost:2380"],"name":"m"}`
	change := &raftpb.ConfChange{Type: new(raftpb.ConfChangeAddNode), NodeId: new(uint64(MemberID)), Context: []byte(attributes)}
	data := testkit.Value(proto.Marshal(change))(t)
	first := &raftpb.Entry{Type: new(raftpb.EntryConfChange), Term: new(uint64(1)), Index: new(uint64(1)), Data: data}
	testkit.Must(t, log.Append(&raftpb.HardState{Term: new(uint64(1)), Commit: new(uint64(1))}, []*raftpb.Entry{first}, true))
	testkit.Must(t, log.Close())
	return d
}

func (d *DataDir) logOptions() wal.Options {
	return wal.Options{SegmentBytes: d.SegmentBytes, NoSync: true}
}

// Node is a running member. It is used only within synctest.Test, where time does not advance while
// the member or its sender is working. The machine's speed therefore affects neither how the log is
// split into segments nor what a stop interrupts.
type Node struct {
	*replica.Replica
	T    testing.TB
	WAL  *wal.Log
	Stop func()

	writeTime time.Duration
}

// Start runs the member until the test ends, and waits until it leads.
func (d *DataDir) Start(t testing.TB) *Node {
	t.Helper()
	file := testkit.Value(store.Open(filepath.Join(d.Dir, "snap", "db"), store.Options{InitialMmapBytes: 64 << 20, NoSync: true}))(t)
	reader := testkit.Value(file.Read())(t)
	machine, err := state.Load(reader, file.Read, state.Options{MinLeaseTTL: 1})
	testkit.Must(t, errors.Join(err, reader.Close()))
	log := testkit.Value(wal.Open(filepath.Join(d.Dir, "wal"), d.logOptions()))(t)
	options := replica.Options{
		Heartbeat: 10 * time.Millisecond, Election: 100 * time.Millisecond, FlushInterval: 5 * time.Millisecond,
		SnapshotCount: 50, MaxSegments: d.KeepSegments,
	}
	if d.Tune != nil {
		d.Tune(&options)
	}
	r := testkit.Value(replica.New(options, replica.Dependencies{
		Member: MemberID, WAL: log, Store: file, Machine: machine, SnapDir: filepath.Join(d.Dir, "snap"),
	}))(t)
	n := &Node{Replica: r, T: t, WAL: log, writeTime: d.WriteTime}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- r.Run(ctx) }()
	n.Stop = sync.OnceFunc(func() {
		cancel()
		if err := errors.Join(<-ended, log.Close(), file.Close()); err != nil {
			t.Error(err)
		}
	})
	t.Cleanup(n.Stop)
	Eventually(t, "the member leads", func() bool { return r.Status().Leading() && r.View().Term == r.Status().Term })
	return n
}

// Do applies a request, and then lets WriteTime pass.
func (n *Node) Do(r *state.Request) any {
	n.T.Helper()
	reply := testkit.Value(n.Propose(context.Background(), r, nil))(n.T)
	time.Sleep(n.writeTime)
	return reply
}

// Put writes a key.
func (n *Node) Put(key, value string) {
	n.T.Helper()
	n.Do(&state.Request{Put: &pb.PutRequest{Key: []byte(key), Value: []byte(value)}})
}

// Persist waits until the database has all applied entries.
func (n *Node) Persist() {
	n.T.Helper()
	image := testkit.Value(n.Copy(context.Background()))(n.T)
	testkit.Must(n.T, image.Close())
}

// AwaitSent waits until the newest generation contains all entries that the member has applied.
func (n *Node) AwaitSent(dir string, keys ...*backup.Key) {
	n.T.Helper()
	Eventually(n.T, "the backup has all entries", func() bool {
		newest, _ := History(n.T, dir, keys...).Generations[0].Newest()
		return newest.Last >= n.View().Applied
	})
}

// Eventually checks a condition whenever all goroutines are blocked, so that it never sees a
// partially written object.
func Eventually(t testing.TB, what string, holds func() bool) {
	t.Helper()
	// Some conditions also write, and testkit's growing polling interval would make those writes
	// too rare.
	for end := time.Now().Add(3 * time.Minute); ; time.Sleep(time.Millisecond) {
		synctest.Wait()
		if holds() {
			return
		}
		if time.Now().After(end) {
			t.Fatalf("never: %s", what)
		}
	}
}
