package state

import (
	"errors"
	"testing"

	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

func (c *session) change(change member.Change) Outcome {
	c.index++
	out := c.machine.Apply(Entry{Index: c.index, Term: 1, Change: change.Entry(c.index)})
	if out.Fatal != nil {
		c.t.Fatal(out.Fatal)
	}
	return out
}

// etcd applies a change with an invalid peer URL, which then crashes its members.
func TestInvalidPeerURLIsApplied(t *testing.T) {
	c := newSession(t)
	m := member.Member{ID: 5, PeerURLs: []string{"http://a:1"}}
	if out := c.change(member.Change{Type: raftpb.ConfChangeAddNode, ID: 5, Member: m}); out.Err != nil {
		t.Fatal(out.Err)
	}
	m.PeerURLs = []string{"notaurl", "://", ""}
	if out := c.change(member.Change{Type: raftpb.ConfChangeUpdateNode, ID: 5, Member: m}); out.Err != nil || out.Change.GetNodeId() != 5 {
		t.Errorf("%v, for raft %v", out.Err, out.Change)
	}
	testkit.Must(t, c.disk.Commit(store.ConsistentIndex{Index: c.index, Term: 1}, c.machine.TakeBatch()))
	c.load()
	if got, ok := c.machine.View().Members.Member(5); !ok || len(got.PeerURLs) != 3 || len(c.machine.Members().Tree()) == 0 {
		t.Errorf("after a restart there is %v", got)
	}
}

func TestMaxLearners(t *testing.T) {
	for limit, want := range map[int]int{-1: 0, 0: 1, 1: 1, 3: 3} {
		reader := testkit.Value(memstore.New().Read())(t)
		m := testkit.Value(Load(reader, nil, Options{MaxLearners: limit}))(t)
		n := 0
		for id := member.ID(1); id < 9; id++ {
			c := member.Change{Type: raftpb.ConfChangeAddLearnerNode, ID: id, Member: member.Member{ID: id, Learner: true}}
			out := m.Apply(Entry{Index: uint64(id), Term: 1, Change: c.Entry(1)})
			switch {
			case out.Err == nil:
				n++
			case !errors.Is(out.Err, member.ErrTooManyLearners) || out.Change.GetNodeId() != 0:
				t.Errorf("%v, for raft %v", out.Err, out.Change)
			}
		}
		if n != want {
			t.Errorf("with a limit of %d there are %d learners, want %d", limit, n, want)
		}
	}
}

func TestStorageVersionFollowsClusterVersion(t *testing.T) {
	c := newSession(t)
	for _, step := range []struct{ set, want string }{
		{"3.0.0", ""}, {"3.6.0", "3.6.0"}, {"3.7.0", "3.7.0"}, {"3.0.0", "3.7.0"}, {"3.6.0", "3.6.0"}, {"3.5.0", ""}, {"3.7.0", "3.7.0"},
	} {
		c.apply(&Request{ClusterVersionSet: &membershippb.ClusterVersionSetRequest{Ver: step.set}})
		c.flush()
		r := testkit.Value(c.disk.Read())(t)
		if got := string(r.Value(store.Meta, []byte(StorageVersion))); got != step.want {
			t.Errorf("after %s it is %q, want %q", step.set, got, step.want)
		}
		r.Close()
	}
}
