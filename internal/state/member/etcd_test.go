package member

import (
	"bytes"
	"compress/gzip"
	"encoding/json"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

// The same etcd 3.7.3 member wrote both files: its database after it was stopped, and its last Raft
// snapshot. store/testdata/README.md describes its history.
const (
	etcdFile = "testdata/etcd-3.7.3.db.gz"
	etcdSnap = "testdata/etcd-3.7.3.snap.gz"
)

func unpack(t *testing.T, name string) []byte {
	t.Helper()
	packed := testkit.Value(os.Open(name))(t)
	defer packed.Close()
	z := testkit.Value(gzip.NewReader(packed))(t)
	content := testkit.Value(io.ReadAll(z))(t)
	return content
}

// etcdReader opens etcd's database.
func etcdReader(t *testing.T) store.Reader {
	t.Helper()
	path := filepath.Join(t.TempDir(), "db")
	testkit.Must(t, os.WriteFile(path, unpack(t, etcdFile), 0o600))
	f := testkit.Value(store.Open(path, store.Options{}))(t)
	r := testkit.Value(f.Read())(t)
	t.Cleanup(func() { r.Close(); f.Close() })
	return r
}

// TestRowsMatchEtcdByteForByte replays that member's history on an empty store, and compares all
// rows.
func TestRowsMatchEtcdByteForByte(t *testing.T) {
	theirs := etcdReader(t)
	loaded := testkit.Value(Load(theirs))(t)
	if len(loaded.Members()) != 2 || len(loaded.View().RemovedIDs()) != 1 || loaded.ClusterVersion() != (Version{3, 7, 0}) {
		t.Fatalf("etcd's file holds\n%s", show(loaded.View()))
	}
	voter, learner := loaded.Members()[0], loaded.Members()[1]
	if learner.Learner == voter.Learner {
		t.Fatalf("etcd's file holds\n%s", show(loaded.View()))
	}
	if voter.Learner {
		voter, learner = learner, voter
	}
	if want := NewID([]string{"http://127.0.0.1:32380"}, "tok1"); voter.ID != want {
		t.Errorf("the voter is %s, want %s", voter.ID, want)
	}
	removed := Member{ID: loaded.View().RemovedIDs()[0], PeerURLs: []string{"http://gone:1"}, Learner: true}

	s := &script{t: t, mem: memstore.New()}
	s.reload()
	var rows store.Batch
	for _, c := range []Change{
		{Type: raftpb.ConfChangeAddNode, ID: voter.ID, Member: Member{ID: voter.ID, PeerURLs: voter.PeerURLs, Name: "m1"}},
		{Type: raftpb.ConfChangeAddLearnerNode, ID: removed.ID, Member: removed},
		{Type: raftpb.ConfChangeRemoveNode, ID: removed.ID},
		{Type: raftpb.ConfChangeAddLearnerNode, ID: learner.ID, Member: learner},
	} {
		if out := s.change(c, &rows); out != "" {
			t.Fatal(out)
		}
	}
	testkit.Must(t, s.members.SetAttributes(voter.ID, "m1", []string{"http://127.0.0.1:32379"}, &rows))
	s.members.SetVersion(Version{3, 7, 0}, &rows)
	s.members.SetDowngrade(Downgrade{Target: "3.6.0", Enabled: true}, &rows)
	s.members.SetDowngrade(Downgrade{}, &rows)
	testkit.Must(t, s.mem.Commit(store.ConsistentIndex{}, &rows))
	ours := s.reader()
	for _, bucket := range []store.Bucket{store.Members, store.MembersRemoved, store.Cluster} {
		compare(t, bucket, theirs, ours)
		compare(t, bucket, ours, theirs)
	}
	confState := []byte(confStateKey)
	if got, want := ours.Value(store.Meta, confState), theirs.Value(store.Meta, confState); !bytes.Equal(got, want) {
		t.Errorf("confState is %s, etcd's %s", got, want)
	}
}

// compare reports the rows of a that are missing or different in b.
func compare(t *testing.T, bucket store.Bucket, a, b store.Reader) {
	t.Helper()
	a.Scan(bucket, nil, nil, func(key, value []byte) bool {
		if other := b.Value(bucket, key); !bytes.Equal(value, other) {
			t.Errorf("%s/%s: %s against %s", bucket, key, value, other)
		}
		return true
	})
}

// TestTreeMatchesEtcdByteForByte compares the tree with the data of a real Raft snapshot. etcd writes
// the members in map order, and in this snapshot they happen to be sorted by ID.
func TestTreeMatchesEtcdByteForByte(t *testing.T) {
	want := snapshotData(t)
	b := testkit.Value(Load(etcdReader(t)))(t)
	if got := b.Tree(); !bytes.Equal(got, want) {
		t.Errorf("wrote\n%.2500s\netcd\n%.2500s", got, want)
	}
}

// snapshotData extracts the data from the snapshot file's envelope and the Raft snapshot inside it.
func snapshotData(t *testing.T) []byte {
	t.Helper()
	envelope := unpack(t, etcdSnap)
	for len(envelope) > 0 {
		field, kind, n := protowire.ConsumeTag(envelope)
		if n < 0 {
			t.Fatal(protowire.ParseError(n))
		}
		size := protowire.ConsumeFieldValue(field, kind, envelope[n:])
		if size < 0 {
			t.Fatal(protowire.ParseError(size))
		}
		if field == 2 {
			inner, _ := protowire.ConsumeBytes(envelope[n:])
			var snapshot raftpb.Snapshot
			testkit.Must(t, proto.Unmarshal(inner, &snapshot))
			return snapshot.GetData()
		}
		envelope = envelope[n+size:]
	}
	t.Fatal("no data in the envelope")
	return nil
}

func TestTreeOfManyMembersStaysReadable(t *testing.T) {
	s := &script{t: t, mem: memstore.New()}
	s.reload()
	var rows store.Batch
	for id := ID(1); id <= 1500; id++ { // more than the event ring holds
		s.change(Change{Type: raftpb.ConfChangeAddNode, ID: id, Member: Member{ID: id, PeerURLs: []string{id.String()}}}, &rows)
	}
	var d treeDump
	testkit.Must(t, json.Unmarshal(s.members.Tree(), &d))
	members := d.Root.Children["0"].Children["members"]
	if len(members.Children) != 1500 || members.Children["5dc"].Children["raftAttributes"].Value != `{"peerURLs":["5dc"]}` {
		t.Errorf("%d members", len(members.Children))
	}
	h := d.WatcherHub.EventHistory
	if q := h.Queue; q.Size != 1000 || q.Front != 500 || q.Back != 500 || len(q.Events) != 1000 || h.StartIndex != 501 || h.LastIndex != 1500 {
		t.Errorf("ring of %d, from %d to %d, holds %d to %d", q.Size, q.Front, q.Back, h.StartIndex, h.LastIndex)
	}
}

func snapshotWith(data []byte, conf *raftpb.ConfState) *raftpb.Snapshot {
	return &raftpb.Snapshot{Data: data, Metadata: &raftpb.SnapshotMetadata{ConfState: conf}}
}

func TestRowsAndTreeOfEtcd37NeedNoRepair(t *testing.T) {
	stored := testkit.Value(Load(etcdReader(t)))(t)
	tree := testkit.Value(ParseTree(snapshotWith(snapshotData(t), stored.ConfState())))(t)
	if tree.V2Key != "" || !bytes.Equal(tree.Members.Tree(), stored.Tree()) {
		t.Errorf("the tree has the members %v and the v2 key %q", tree.Members.Members(), tree.V2Key)
	}
	if differences := stored.Repair(tree.Members.View(), &store.Batch{}); len(differences) > 0 {
		t.Errorf("differences: %q", differences)
	}
}

func TestTreeMustListTheMembersOfTheRaftConfiguration(t *testing.T) {
	data := encodeTree(&membership{members: []Member{{ID: 1}, {ID: 2}}})
	for want, s := range map[string]*raftpb.Snapshot{
		"lists 2 members":     snapshotWith(data, &raftpb.ConfState{Voters: []uint64{1}}),
		"not in the v2 store": snapshotWith(data, &raftpb.ConfState{Voters: []uint64{1, 3}}),
		"decode the v2 store": snapshotWith(data[:100], &raftpb.ConfState{Voters: []uint64{1, 2}}),
	} {
		if _, err := ParseTree(s); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v; want %q", err, want)
		}
	}
	// After a member update, etcd 3.5 lists a learner as a voter, but Raft does not count its vote.
	parsed := testkit.Value(ParseTree(snapshotWith(data, &raftpb.ConfState{Voters: []uint64{1}, Learners: []uint64{2}})))(t)
	if m, _ := parsed.Members.Member(2); !m.Learner {
		t.Error("the learner has become a voter")
	}
}
