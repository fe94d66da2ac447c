package replica

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

// The test applies the WAL of a member that etcd 3.5 created, from its first entry on.
func TestLegacyRequestsOfEtcd35AreApplied(t *testing.T) {
	old := filepath.Join(t.TempDir(), "wal")
	testkit.Must(t, os.CopyFS(old, os.DirFS(filepath.Join("..", "storage", "offline", "testdata", "etcd-3.5", "member", "wal"))))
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
