package member

import (
	"bytes"
	"strings"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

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
