package autopilot

import (
	"reflect"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/cluster/survey"
	"kvd/internal/replica"
	"kvd/internal/replica/rolling"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

// isolated is a member that knows the membership, and is connected to no other member.
type isolated struct {
	survey.Replica
	survey.Peers
	view *state.View
}

func (i isolated) View() *state.View             { return i.view }
func (isolated) Status() replica.Status          { return replica.Status{} }
func (isolated) ActiveSince(member.ID) time.Time { return time.Time{} }

// test/testdata/formats/README.md says how the file was made.
func TestFirstStoredRolesAreRead(t *testing.T) {
	want := map[member.ID]*rolling.Role{
		0x9dd3563c047252fb: nil, // A member's own role comes from its options.
		0x2f12d44d3c48a1bb: {Autopilot: true, Priority: 1},
		0xba6e65a0b5dd5e81: {Autopilot: true, Priority: 0},
		0x0afe947e7a19516f: {Autopilot: true, Priority: 1, Spare: true},
	}
	disk := memstore.New()
	reader := testkit.Value(disk.Read())(t)
	defer reader.Close()
	view := *testkit.Value(state.Load(reader, disk.Read, state.Options{}))(t).View()
	members := testkit.Value(member.Load(reader))(t)
	for id := range want {
		members.Apply(member.Change{Type: raftpb.ConfChangeAddNode, ID: id, Member: member.Member{ID: id}}, &store.Batch{})
	}
	view.Members = members.View()
	self := isolated{view: &view}
	surveyor := &survey.Surveyor{Self: 0x9dd3563c047252fb, Replica: self, Peers: self}

	New(Options{Autopilot: true}, Dependencies{Surveyor: surveyor, RolesFile: "testdata/1.12.0/roles.json"}).loadOrDeleteRoles()
	for id, role := range want {
		if m, found := surveyor.View().Members.Find(id); !found || !reflect.DeepEqual(m.Role, role) {
			t.Errorf("member %s has the role %+v, want %+v", id, m.Role, role)
		}
	}
}
