package restore

import (
	"errors"
	"fmt"
	"path/filepath"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"golang.org/x/crypto/bcrypt"

	"kvd/internal/backup"
	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

func TestReplayAppliesEntriesOfEtcd34And35(t *testing.T) {
	var all []*raftpb.Entry
	testkit.Must(t, wal.Dump(filepath.Join("..", "..", "bootstrap", "offline", "testdata", "etcd-3.5", "member", "wal"), func(r wal.Record) error {
		if r.Kind == wal.KindEntry {
			all = append(all, r.Entry)
		}
		return nil
	}))
	last := all[len(all)-1]
	addUser := &state.Request{AuthUserAdd: &pb.AuthUserAddRequest{Name: "ann", Password: "plaintext"}}
	all = append(all, &raftpb.Entry{Index: new(last.GetIndex() + 1), Term: last.Term, Data: testkit.Value(state.Encode(addUser, nil))(t)})

	r := testkit.Value(openReplay(filepath.Join(t.TempDir(), "db"), store.Options{}, backup.StateOptions{}))(t)
	defer r.close()
	testkit.Must(t, r.apply(all, last.GetIndex()+1, 0))
	view := r.machine.View()
	if version, members := view.Members.ClusterVersion(), view.Members.Members(); version.String() != "3.5.0" || len(members[0].ClientURLs) != 1 {
		t.Errorf("the cluster version is %s, and the members are %v", version, members)
	}
	hash := testkit.Value(view.Users.Password("ann"))(t)
	testkit.Must(t, bcrypt.CompareHashAndPassword(hash, []byte("plaintext")))
}

// An event per key, or a commit of all tombstones, would each take hundreds of bytes per key.
func TestReplayOfAMassDeletionMakesOneEventAndSmallCommits(t *testing.T) {
	const keys, perTxn = 100_000, 1000
	path := filepath.Join(t.TempDir(), "db")
	commits, events := 0, 0
	options := store.Options{NoSync: true, OnCommit: func(store.CommitTimes) { commits++ }}
	r := testkit.Value(openReplay(path, options, backup.StateOptions{}))(t)
	apply := func(request *state.Request) {
		index, _ := r.machine.Applied()
		entry := &raftpb.Entry{Index: new(index + 1), Term: new(uint64(1)), Data: testkit.Value(state.Encode(request, nil))(t)}
		testkit.Must(t, r.apply([]*raftpb.Entry{entry}, index+1, 0))
	}
	for first := 0; first < keys; first += perTxn {
		txn := &pb.TxnRequest{}
		for i := range perTxn {
			put := &pb.PutRequest{Key: fmt.Appendf(nil, "app/%020d", first+i)}
			txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
		}
		apply(&state.Request{Txn: txn})
	}
	testkit.Must(t, errors.Join(r.beginCommit(), r.endCommit()))
	before := r.machine.Revision()
	commits = 0
	r.observe = func(_ state.Entry, all []*mvcc.Event) { events += len(all) }
	apply(&state.Request{DeleteRange: &pb.DeleteRangeRequest{Key: []byte("app/"), RangeEnd: []byte("app0")}})
	testkit.Must(t, errors.Join(r.beginCommit(), r.close()))
	if events != 1 || commits < 2 {
		t.Errorf("the deletion took %d events and %d commits, want one event and several commits", events, commits)
	}
	testkit.Must(t, ReadSnapshot(path, 0, func(d *Database) error {
		for revision, want := range map[int64]int64{before: keys, before + 1: 0} {
			count := &pb.RangeRequest{Key: []byte("app/"), RangeEnd: []byte("app0"), Revision: revision, CountOnly: true}
			if got := testkit.Value(d.Range(count))(t).GetCount(); got != want {
				t.Errorf("revision %d has %d keys, want %d", revision, got, want)
			}
		}
		return nil
	}))
}

func TestSweepingReplayForgetsOnlyWhatTheLogHasCompacted(t *testing.T) {
	const rounds, keys = 20, 200
	r := testkit.Value(openReplay(filepath.Join(t.TempDir(), "db"), store.Options{NoSync: true}, backup.StateOptions{}))(t)
	defer r.close()
	r.sweeps = true
	apply := func(request *state.Request) {
		index, _ := r.machine.Applied()
		e := &raftpb.Entry{Index: new(index + 1), Term: new(uint64(1)), Data: testkit.Value(state.Encode(request, nil))(t)}
		testkit.Must(t, r.apply([]*raftpb.Entry{e}, index+1, 0))
	}
	var full int64 // a revision at which all keys of a round exist
	for round := range rounds {
		apply(&state.Request{Compaction: &pb.CompactionRequest{Revision: full}})
		for i := range keys {
			apply(&state.Request{Put: &pb.PutRequest{Key: fmt.Append(nil, "app/", round, "/", i), Value: make([]byte, 1000)}})
		}
		if round > 0 {
			old, err := r.machine.View().Range(&pb.RangeRequest{Key: []byte("app/"), RangeEnd: []byte("app0"), Revision: full})
			if err != nil || len(old.KVs) != keys {
				t.Fatalf("round %d: the revision of the compaction has lost keys: %v", round, err)
			}
		}
		full = r.machine.Revision()
		apply(&state.Request{DeleteRange: &pb.DeleteRangeRequest{Key: []byte("app/"), RangeEnd: []byte("app0")}})
		testkit.Must(t, errors.Join(r.beginCommit(), r.endCommit()))
	}
	if indexed := r.machine.View().Keys.IndexedKeys(); indexed > 3*keys {
		t.Errorf("the index has %d keys of %d that were written", indexed, rounds*keys)
	}
}
