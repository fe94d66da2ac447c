package restore

import (
	"path/filepath"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"golang.org/x/crypto/bcrypt"

	"kvd/internal/backup"
	"kvd/internal/state"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

func TestReplayAppliesEntriesOfEtcd34And35(t *testing.T) {
	var all []*raftpb.Entry
	testkit.Must(t, wal.Dump(filepath.Join("..", "..", "storage", "offline", "testdata", "etcd-3.5", "member", "wal"), func(r wal.Record) error {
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
