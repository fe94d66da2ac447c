package replica

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memfs"
)

// crash is the state of the disks if the member crashes right after a commit to the store, or right
// before the next one.
type crash struct {
	db    string
	log   int    // number of operations on the WAL's disk
	snaps string // names of the .snap files
	acked int    // number of acknowledged puts
}

// The member crashes between every two commits to its store, both after the first and before the
// second. The WAL at that point must be consistent with the rows: each put exists and was applied
// exactly once.
func TestStoreAndWALAreConsistentAfterEveryCrash(t *testing.T) {
	const puts = 48
	h := newTestMember(t)
	h.options.SnapshotCount, h.options.MaxSnapshots = 10, -1
	files := onMem(t, h)
	testkit.Must(t, files.SyncDir("/"))
	testkit.Must(t, files.SyncDir("/m"))
	var r *runningMember
	var acked atomic.Int64
	var commits []crash
	h.store.OnCommit = func(store.CommitTimes) {
		c := crash{db: filepath.Join(t.TempDir(), "db"), acked: int(acked.Load()), log: files.Ops()}
		snaps, err := filepath.Glob(filepath.Join(h.snapDir(), "*.snap"))
		if err == nil {
			err = copyStore(r.store, c.db)
		}
		if err != nil {
			t.Errorf("copy the store: %v", err)
		}
		c.snaps = strings.Join(snaps, " ")
		commits = append(commits, c)
	}
	r = h.start(t)
	var revisions [puts]int64
	for i := range puts {
		revisions[i] = r.mustPut(fmt.Sprint(i), "v")
		acked.Add(1)
		if i%5 == 4 {
			testkit.Must(t, r.Flush(t.Context()))
		}
	}
	r.close()
	if len(commits) < 9 {
		t.Fatalf("%d commits, so the test shows little", len(commits))
	}
	marked := uint64(0)
	for i, c := range commits {
		crashes := []crash{c}
		if i+1 < len(commits) {
			next := commits[i+1]
			next.db = c.db
			crashes = append(crashes, next)
		}
		for _, c := range crashes {
			marked = max(marked, h.survives(t, files, c, revisions[:c.acked]))
		}
	}
	if marked == 0 {
		t.Error("the log never got a snapshot, so the test shows little")
	}
}

func copyStore(from *store.File, path string) error {
	image, err := from.Copy()
	if err != nil {
		return err
	}
	defer image.Close()
	file, err := os.Create(path)
	if err != nil {
		return err
	}
	defer file.Close()
	_, err = image.WriteTo(file)
	return err
}

// survives starts a member from the state after a crash, and checks the puts of the given
// revisions. It returns the index of the WAL's last snapshot.
func (h *testMember) survives(t *testing.T, files *memfs.Mem, c crash, revisions []int64) (marked uint64) {
	t.Helper()
	again := *h
	again.dir, again.store.OnCommit = t.TempDir(), nil
	again.makeDirs(t)
	db := testkit.Value(os.ReadFile(c.db))(t)
	testkit.Must(t, os.WriteFile(filepath.Join(again.snapDir(), "db"), db, 0o600))
	again.wal.Files = files.Crash(c.log, memfs.Kept, nil)
	r := again.start(t)
	defer r.close()
	testkit.Must(t, r.Barrier(t.Context()))
	for i, revision := range revisions {
		reply := testkit.Value(r.View().Range(&pb.RangeRequest{Key: []byte(fmt.Sprint(i))}))(t)
		if len(reply.KVs) != 1 {
			t.Fatalf("put %d is lost", i)
		}
		kv := testkit.Value(mvcc.Parse(reply.KVs[0]))(t)
		if kv.Mod != revision || kv.Version != 1 {
			t.Fatalf("put %d, of revision %d, is of revision %d and version %d", i, revision, kv.Mod, kv.Version)
		}
	}
	marked = r.log.Start().Index
	if name := fmt.Sprintf("-%016x.snap", marked); marked > 0 && !strings.Contains(c.snaps, name) {
		t.Errorf("the log has a snapshot at entry %d and there is no file %s", marked, name)
	}
	return marked
}

// A restart knows only the commit index that is in the WAL when a membership change takes effect.
func TestMembershipChangeIsDurableBeforeItIsAcknowledged(t *testing.T) {
	h := newTestMember(t)
	h.options.FlushInterval = time.Hour
	files := onMem(t, h)
	testkit.Must(t, files.SyncDir("/"))
	testkit.Must(t, files.SyncDir("/m"))
	r := h.start(t)
	testkit.Must(t, r.Change(t.Context(), member.Change{
		Type: raftpb.ConfChangeAddLearnerNode, ID: 5,
		Member: member.Member{ID: 5, PeerURLs: []string{"http://127.0.0.1:9"}, Learner: true},
	}))
	options := h.wal
	options.Files = files.Crash(files.Ops(), memfs.Lost, nil)
	log := testkit.Value(wal.Open(h.walDir(), options))(t)
	defer log.Close()
	hard, _, err := log.InitialState()
	if err != nil || hard.GetCommit() != r.View().Applied {
		t.Errorf("after a power failure the commit index is %d, want %d: %v", hard.GetCommit(), r.View().Applied, err)
	}
}
