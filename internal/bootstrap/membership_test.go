package bootstrap

import (
	"errors"
	"net"
	"os"
	"strings"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

func addition(id member.ID, url string, isLearner bool) member.Change {
	c := member.Change{Type: raftpb.ConfChangeAddNode, ID: id, Member: member.Member{ID: id, PeerURLs: []string{url}, Learner: isLearner}}
	if isLearner {
		c.Type = raftpb.ConfChangeAddLearnerNode
	}
	return c
}

// caughtUp formats a stopped member's membership, with "self" for its own ID and "?" after a learner.
func caughtUp(t *testing.T, o Options) string {
	t.Helper()
	old := testkit.Value(Inspect(o))(t)
	defer old.Release()
	testkit.Must(t, old.CatchUp())
	var all []string
	for _, m := range old.Members {
		text := strings.Replace(m.ID.String(), old.ID.String(), "self", 1)
		if m.Learner {
			text += "?"
		}
		all = append(all, text)
	}
	return strings.Join(all, " ")
}

func TestOnlyCommittedChangesInTheWALAffectTheVoters(t *testing.T) {
	voter2, voter3 := addition(2, "http://two", false), addition(3, "http://three", false)
	learner2, learner3 := addition(2, "http://two", true), addition(3, "http://three", true)
	promote := func(id member.ID) member.Change {
		return member.Change{Type: raftpb.ConfChangeAddNode, ID: id, Promote: true}
	}
	remove2 := member.Change{Type: raftpb.ConfChangeRemoveNode, ID: 2}
	for name, c := range map[string]struct {
		committed, uncommitted []member.Change
		want                   string
	}{
		"a promotion":                   {[]member.Change{learner2, promote(2)}, nil, "2 self"},
		"a removal":                     {[]member.Change{voter2, remove2}, nil, "self"},
		"a rejected change":             {[]member.Change{voter2, remove2, voter2}, nil, "self"},
		"an uncommitted removal":        {[]member.Change{voter2}, []member.Change{remove2}, "2 self"},
		"an uncommitted addition":       {[]member.Change{voter2}, []member.Change{voter3}, "2 3? self"},
		"an uncommitted promotion":      {[]member.Change{voter2, learner3}, []member.Change{promote(3)}, "2 3? self"},
		"a promotion by the only voter": {[]member.Change{learner2}, []member.Change{promote(2)}, "2 self"},
	} {
		t.Run(name, func(t *testing.T) {
			o, _ := withStoredMembers(t, singleMember(t.TempDir()))
			commit := uint64(1)
			for _, committed := range c.committed {
				commit++
				change(t, o, committed, commit)
			}
			for _, uncommitted := range c.uncommitted {
				change(t, o, uncommitted, commit)
			}
			if got := caughtUp(t, o); got != c.want {
				t.Errorf("the members are %q, want %q", got, c.want)
			}
		})
	}
}

func TestAnUncommittedUpdateDoesNotHideTheAddressOfAMember(t *testing.T) {
	o, _ := withStoredMembers(t, singleMember(t.TempDir()))
	change(t, o, addition(2, "http://two", false), 2)
	update := addition(2, "http://elsewhere", false)
	update.Type = raftpb.ConfChangeUpdateNode
	change(t, o, update, 2)
	old := testkit.Value(Inspect(o))(t)
	defer old.Release()
	testkit.Must(t, old.CatchUp())
	if got := old.Members[0].PeerURLs[0]; got != "http://two" {
		t.Errorf("the member is expected at %s", got)
	}
}

func TestMembershipComesFromASnapshotThatAwaitsInstallation(t *testing.T) {
	o, _ := withStoredMembers(t, singleMember(t.TempDir()))
	received := o.Paths().ReceivedSnapshot(9)
	testkit.Must(t, os.WriteFile(received, []byte(testkit.Read(t, o.Paths().Database)), 0o600))
	file := testkit.Value(store.Open(received, o.Store))(t)
	members, rows := testkit.Value(readMembers(file))(t), &store.Batch{}
	members.Apply(addition(2, "http://two", false), rows)
	testkit.Must(t, errors.Join(file.Commit(store.ConsistentIndex{Index: 9, Term: 3}, rows), file.Close()))
	l := testkit.Value(wal.Open(o.Paths().Log, o.Log))(t)
	testkit.Must(t, errors.Join(l.Reset(wal.Snapshot{Index: 9, Term: 3, ConfState: members.ConfState()}, nil), l.Close()))
	if got := caughtUp(t, o); got != "2 self" {
		t.Errorf("the members are %q", got)
	}
}

func TestForcedStartAsksAMemberThatOnlyTheWALHas(t *testing.T) {
	l := testkit.Value(net.Listen("tcp", testkit.FreeAddress(t)))(t)
	defer l.Close()
	added := addition(2, "http://"+l.Addr().String(), false)
	o, report := withStoredMembers(t, singleMember(t.TempDir()))
	change(t, o, added, 2)
	report.Members = append(report.Members, added.Member)
	o.Peers = describedPeers{runningPeers{report: report, urls: added.Member.PeerURLs, quorum: true}, peer.MemberStatus{HasLeader: true}}

	testkit.Must(t, o.Paths().RequestForce())
	m := testkit.Value(Open(t.Context(), o))(t)
	testkit.Must(t, m.Close())
	if m.Forced() {
		t.Fatal("the request has removed a member that has quorum")
	}
	o.ForceNew = true
	expectRejection(t, o, ErrCluster, "the cluster is alive")
}
