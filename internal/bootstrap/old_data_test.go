package bootstrap

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

// oldMember writes the data directory of a member whose cluster version is below 3.6. The state
// machine applies its entries, so the rows are correct unless a test overwrites them.
type oldMember struct {
	*Member
	t *testing.T
	o Options
}

func newOldMember(t *testing.T, version string, maxLearners int) *oldMember {
	t.Helper()
	o := singleMember(t.TempDir())
	o.Machine.MaxLearners = maxLearners
	m := &oldMember{testkit.Value(Open(t.Context(), o))(t), t, o}
	m.applyAll()
	m.putV2("/0/version", version)
	return m
}

func (m *oldMember) append(kind raftpb.EntryType, data []byte) {
	index, term := testkit.Value(m.Log.LastIndex())(m.t)+1, uint64(2)
	testkit.Must(m.t, m.Log.Append(&raftpb.HardState{Term: &term, Vote: new(uint64), Commit: &index},
		[]*raftpb.Entry{{Index: &index, Term: &term, Type: &kind, Data: data}}, true))
}

func (m *oldMember) putV2(path, value string) {
	b := protowire.AppendVarint(protowire.AppendTag(nil, 1, protowire.VarintType), 7)
	for i, text := range []string{"PUT", path, value} {
		b = protowire.AppendString(protowire.AppendTag(b, protowire.Number(i+2), protowire.BytesType), text)
	}
	m.append(raftpb.EntryNormal, b)
}

func (m *oldMember) publishAsEtcd() {
	m.putV2("/0/members/"+m.ID.String()+"/attributes", `{"name":"n1","clientURLs":["http://127.0.0.1:1"]}`)
}

func (m *oldMember) publishAsKvd() {
	m.append(raftpb.EntryNormal, testkit.Value(state.Encode(&state.Request{ClusterMemberAttrSet: &membershippb.ClusterMemberAttrSetRequest{
		Member_ID: uint64(m.ID), MemberAttributes: &membershippb.Attributes{Name: "n1", ClientUrls: []string{"http://127.0.0.1:1"}},
	}}, nil))(m.t))
}

func (m *oldMember) change(c member.Change) {
	m.append(raftpb.EntryConfChange, testkit.Value(proto.Marshal(c.Entry(1)))(m.t))
}

func (m *oldMember) addLearner(id member.ID, url string) {
	m.change(member.Change{Type: raftpb.ConfChangeAddLearnerNode, ID: id, Member: member.Member{PeerURLs: []string{url}, Learner: true}})
}

func (m *oldMember) promote(id member.ID) {
	m.change(member.Change{Type: raftpb.ConfChangeAddNode, ID: id, Promote: true})
}

// applyAll applies the WAL and commits the rows. It skips v2 keys, which leave no rows.
func (m *oldMember) applyAll() {
	applied, term := m.Machine.Applied()
	last := testkit.Value(m.Log.LastIndex())(m.t)
	testkit.Must(m.t, eachEntry(m.Log, last, func(e *raftpb.Entry) (err error) {
		in := state.Entry{Index: e.GetIndex(), Term: e.GetTerm()}
		switch {
		case in.Index <= applied:
			return nil
		case e.GetType() == raftpb.EntryConfChange:
			in.Change = &raftpb.ConfChange{}
			err = proto.Unmarshal(e.GetData(), in.Change)
		default:
			in.Request, _, _ = state.Decode(e.GetData())
		}
		term = in.Term
		return errors.Join(err, m.Machine.Apply(in).Fatal)
	}))
	rows := m.Machine.TakeBatch()
	if rows == nil {
		rows = &store.Batch{}
	}
	testkit.Must(m.t, m.Store.Commit(store.ConsistentIndex{Index: last, Term: term}, rows))
}

func (m *oldMember) snapshot() {
	m.applyAll()
	index, term := m.Machine.Applied()
	conf := m.Machine.Members().ConfState()
	testkit.Must(m.t, wal.WriteSnap(m.SnapDir, &raftpb.Snapshot{
		Data: m.Machine.Members().Tree(), Metadata: &raftpb.SnapshotMetadata{Index: &index, Term: &term, ConfState: conf},
	}))
	testkit.Must(m.t, m.Log.MarkSnapshot(wal.Snapshot{Index: index, Term: term, ConfState: conf}))
}

// stop applies the WAL and closes the member.
func (m *oldMember) stop() Options {
	m.applyAll()
	testkit.Must(m.t, m.Close())
	return m.o
}

// membershipOf opens a member and describes its membership.
func membershipOf(t *testing.T, o Options) string {
	t.Helper()
	m := testkit.Value(Open(t.Context(), o))(t)
	defer m.Close()
	return describeMembership(m.Machine.Members().View())
}

func describeMembership(v member.View) string {
	return fmt.Sprint(v.Members(), v.RemovedIDs(), v.ClusterVersion())
}

// markAsLearner writes the row that etcd 3.5.16 has for a promoted member.
func markAsLearner(t *testing.T, o Options, id member.ID, url string) {
	t.Helper()
	put(t, o, store.Members, id.String(), fmt.Sprintf(`{"id":%d,"peerURLs":[%q],"isLearner":true}`, uint64(id), url))
}

// Random changes include many that the state machine rejects.
func TestCorrectMembershipIsNeverRewritten(t *testing.T) {
	for seed := range uint64(12) {
		random := rand.New(rand.NewPCG(seed, 0))
		m := newOldMember(t, "3.5.0", 1+random.IntN(3))
		for range 40 {
			id, url := member.ID(1+random.IntN(8)), fmt.Sprint("http://127.0.0.1:", 1+random.IntN(8))
			at := member.Member{PeerURLs: []string{url}}
			switch random.IntN(12) {
			case 0, 1, 2, 3:
				m.addLearner(id, url)
			case 4, 5:
				m.promote(id)
			case 6:
				m.change(member.Change{Type: raftpb.ConfChangeAddNode, ID: id, Member: at})
			case 7:
				m.change(member.Change{Type: raftpb.ConfChangeUpdateNode, ID: id, Member: at})
			case 8:
				m.change(member.Change{Type: raftpb.ConfChangeRemoveNode, ID: id})
			case 9:
				m.publishAsEtcd()
			case 10:
				m.publishAsKvd()
			case 11:
				if seed%2 == 0 {
					m.snapshot()
				}
			}
			if random.IntN(4) == 0 {
				m.applyAll()
			}
		}
		want := describeMembership(m.Machine.Members().View())
		testkit.Must(t, m.Close()) // As after a crash, the last entries are not applied.
		for _, m.o.ForceNew = range []bool{false, true, false} {
			before := testkit.Value(os.ReadFile(m.o.Paths().Database))(t)
			if got := membershipOf(t, m.o); got != want || !slices.Equal(before, testkit.Value(os.ReadFile(m.o.Paths().Database))(t)) {
				t.Fatalf("seed %d: the database has changed; its membership is\n%s\nand was\n%s", seed, got, want)
			}
		}
	}
}

func TestIncorrectMembershipIsRepairedOnce(t *testing.T) {
	for name, then := range map[string]func(*oldMember){
		"complete WAL": func(*oldMember) {},
		"snapshot":     (*oldMember).snapshot,
		// etcd ran after kvd, and was stopped before it could publish its attributes.
		"after a rollback": (*oldMember).publishAsKvd,
	} {
		t.Run(name, func(t *testing.T) {
			m := newOldMember(t, "3.5.0", 1)
			m.addLearner(2, at2)
			m.promote(2)
			then(m)
			m.addLearner(3, at3)
			m.promote(3)
			m.change(member.Change{Type: raftpb.ConfChangeUpdateNode, ID: 3, Member: member.Member{PeerURLs: []string{at1}}})
			o := m.stop()
			want := describeMembership(m.Machine.Members().View())
			markAsLearner(t, o, 2, at2)
			markAsLearner(t, o, 3, at3)
			put(t, o, store.Members, "9", `{"id":9,"peerURLs":["http://127.0.0.1:9"]}`)
			put(t, o, store.MembersRemoved, "2", "removed")
			send(t, o, receivedName(sentAt), sentAt)

			if got := membershipOf(t, o); got != want {
				t.Errorf("the membership is\n%s\nwant\n%s", got, want)
			}
			if _, err := os.Stat(o.Paths().ReceivedSnapshot(sentAt)); err == nil {
				t.Error("the snapshot that etcd received can still be installed without a repair")
			}
			repaired := contents(t, o.DataDir)
			if got := membershipOf(t, o); got != want || !maps.Equal(repaired, contents(t, o.DataDir)) {
				t.Errorf("the second start changed the directory; the membership is %s", got)
			}
		})
	}
}

func TestMembershipOfClusterVersion36IsNotComparedWithTheWAL(t *testing.T) {
	m := newOldMember(t, "3.6.0", 1)
	m.addLearner(2, at2)
	m.promote(2)
	o := m.stop()
	markAsLearner(t, o, 2, at2)
	if got := membershipOf(t, o); !strings.Contains(got, "true") {
		t.Errorf("the membership is %s", got)
	}
}

func TestMissingSnapFileIsRejectedOnlyIfTheVotersDiffer(t *testing.T) {
	m := newOldMember(t, "3.5.0", 1)
	m.addLearner(2, at2)
	m.promote(2)
	m.snapshot()
	o := m.stop()
	testkit.Must(t, os.Remove(testkit.Value(filepath.Glob(filepath.Join(o.Paths().Snap, "*.snap")))(t)[0]))
	membershipOf(t, o)
	markAsLearner(t, o, 2, at2)
	expectRejection(t, o, ErrInconsistent, "cannot be verified", "kvd snapshot restore")
}

func TestV2KeysAreRejectedUnlessKvdHasRunSince(t *testing.T) {
	m := newOldMember(t, "3.5.0", 1)
	m.publishAsKvd()
	m.putV2("/1/app/version", "1")
	expectRejection(t, m.stop(), state.ErrV2, "/app/version")

	m = newOldMember(t, "3.5.0", 1)
	m.putV2("/1/app/version", "1")
	m.publishAsKvd()
	m.publishAsEtcd()
	expectRejection(t, m.stop(), state.ErrV2, "/app/version")

	m = newOldMember(t, "3.5.0", 1)
	m.putV2("/1/app/version", "1")
	m.publishAsKvd()
	membershipOf(t, m.stop())
}

func TestDataOfEtcd33IsRejectedUnlessKvdHasRun(t *testing.T) {
	m := newOldMember(t, "3.3.0", 1)
	m.publishAsEtcd()
	expectRejection(t, m.stop(), ErrVersion, "etcd 3.3", "etcdctl snapshot save", "kvd snapshot restore")

	for _, run := range []func(*oldMember){(*oldMember).publishAsKvd, (*oldMember).snapshot} {
		m := newOldMember(t, "3.3.0", 1)
		run(m)
		membershipOf(t, m.stop())
	}
}

func TestOldPeersAreRejected(t *testing.T) {
	for name, c := range map[string]struct {
		servers map[string]string // the others do not respond
		want    string            // in the error; empty if the member starts
	}{
		"etcd 3.4":                   {map[string]string{at1: "3.7.5", at2: "3.4.23"}, "stop etcd on all members, then start kvd"},
		"etcd 3.3":                   {map[string]string{at1: "3.3.25"}, "etcdctl snapshot save"},
		"unfinished upgrade to 3.5":  {map[string]string{at1: "3.5.16"}, "finish the upgrade"},
		"finished upgrade to 3.5":    {map[string]string{at1: "3.5.16", at2: "3.5.16"}, ""},
		"offline migration, one off": {map[string]string{at1: "3.7.5"}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			peers := running()
			peers.servers, peers.versions = c.servers, map[string]string{}
			for url := range c.servers {
				peers.versions[url] = "3.4.0"
			}
			m := newOldMember(t, "3.4.0", 2)
			m.addLearner(0x11, at1)
			m.addLearner(0x22, at2)
			reopened := m.stop()
			reopened.Peers, peers.cluster = peers, m.Cluster
			for _, o := range []Options{reopened, joiner(t.TempDir(), peers)} {
				if c.want == "" {
					membershipOf(t, o)
				} else {
					expectRejection(t, o, ErrOldPeer, c.want)
				}
			}
		})
	}
}

func TestTermThatEtcd34OmitsIsTakenFromTheWAL(t *testing.T) {
	m := newOldMember(t, "3.4.0", 1)
	m.applyAll()
	index, want := m.Machine.Applied()
	rows := &store.Batch{}
	rows.Delete(store.Meta, []byte("term"))
	testkit.Must(t, m.Store.Commit(store.ConsistentIndex{Index: index}, rows))
	testkit.Must(t, m.Close())

	reopened := testkit.Value(Open(t.Context(), m.o))(t)
	defer reopened.Close()
	if _, term := reopened.Machine.Applied(); term != want {
		t.Errorf("the term is %d, want %d", term, want)
	}
}

// etcd 3.4 keeps the term, the storage version and the members of a snapshot that it restores.
func TestDataThatEtcd34RestoredFromKvdIsAccepted(t *testing.T) {
	for name, atBootstrapEntry := range map[string]bool{"with later writes": false, "without later writes": true} {
		t.Run(name, func(t *testing.T) {
			m := newOldMember(t, "3.4.0", 1)
			m.applyAll()
			want := describeMembership(m.Machine.Members().View())
			index, wantTerm := m.Machine.Applied()
			if atBootstrapEntry {
				index, wantTerm = 1, 0
			}
			rows := &store.Batch{}
			rows.Put(store.Meta, []byte(state.StorageVersion), []byte("3.7.0"))
			rows.Put(store.Members, []byte("9"), []byte(`{"id":9,"peerURLs":["http://127.0.0.1:9"]}`))
			testkit.Must(t, m.Store.Commit(store.ConsistentIndex{Index: index, Term: 19}, rows))
			testkit.Must(t, m.Close())

			reopened := testkit.Value(Open(t.Context(), m.o))(t)
			defer reopened.Close()
			if _, term := reopened.Machine.Applied(); term != wantTerm {
				t.Errorf("the term is %d, want %d", term, wantTerm)
			}
			if got := describeMembership(reopened.Machine.Members().View()); got != want {
				t.Errorf("the membership is\n%s\nwant\n%s", got, want)
			}
		})
	}
}

func TestClusterVersionIncludesEntriesThatAreNotApplied(t *testing.T) {
	m := newOldMember(t, "3.5.0", 1)
	o := m.stop()
	if got := testkit.Value(o.Paths().ClusterVersion())(t); got.String() != "3.5.0" {
		t.Errorf("the cluster version is %s, want 3.5.0", got)
	}
	m.Member = testkit.Value(Open(t.Context(), o))(t)
	m.putV2("/0/version", "3.7.0")
	testkit.Must(t, m.Close())
	if got := testkit.Value(o.Paths().ClusterVersion())(t); got.String() != "3.7.0" {
		t.Errorf("the cluster version is %s, want 3.7.0", got)
	}
}
