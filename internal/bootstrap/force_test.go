package bootstrap

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

// change appends a membership change to the WAL of a closed member, and sets the commit index to
// commit.
func change(t *testing.T, o Options, c member.Change, commit uint64) {
	t.Helper()
	l := testkit.Value(wal.Open(o.Paths().Log, o.Log))(t)
	last := testkit.Value(l.LastIndex())(t)
	data := testkit.Value(proto.Marshal(c.Entry(77)))(t)
	testkit.Must(t, l.Append(&raftpb.HardState{Term: new(uint64(3)), Vote: new(uint64(9)), Commit: &commit},
		[]*raftpb.Entry{{Index: new(last + 1), Term: new(uint64(3)), Type: raftpb.EntryConfChange.Enum(), Data: data}}, true))
	testkit.Must(t, l.Close())
}

// texts formats changes as "+id" for an addition, "-id" for a removal and "^id" for a promotion.
func texts(all []member.Change) string {
	var out []string
	for _, c := range all {
		sign := "+"
		switch {
		case c.Promote:
			sign = "^"
		case c.Type == raftpb.ConfChangeRemoveNode:
			sign = "-"
		}
		out = append(out, sign+c.ID.String())
	}
	return strings.Join(out, " ")
}

func TestForceNewClusterRemovesOtherMembers(t *testing.T) {
	const (
		self = "6f6027b3564e89d8"
		m3   = "7689fd9fc688eed3"
		m2   = "c3729c1717902760"
		all  = "+" + self + " +" + m3 + " +" + m2
	)
	add := func(id member.ID) member.Change {
		return member.Change{Type: raftpb.ConfChangeAddNode, ID: id, Member: member.Member{PeerURLs: []string{"http://127.0.0.1:7"}}}
	}
	learn := func(id member.ID) member.Change {
		c := add(id)
		c.Type, c.Member.Learner = raftpb.ConfChangeAddLearnerNode, true
		return c
	}
	remove := func(id member.ID) member.Change { return member.Change{Type: raftpb.ConfChangeRemoveNode, ID: id} }
	ours := testkit.Value(member.ParseID(self))(t)
	third := testkit.Value(member.ParseID(m3))(t)
	second := testkit.Value(member.ParseID(m2))(t)
	snapshot := func(conf *raftpb.ConfState) func(t *testing.T, o Options) {
		return func(t *testing.T, o Options) {
			f := testkit.Value(store.Open(o.Paths().Database, o.Store))(t)
			testkit.Must(t, errors.Join(f.Commit(store.ConsistentIndex{Index: 3, Term: 1}), f.Close()))
			l := testkit.Value(wal.Open(o.Paths().Log, o.Log))(t)
			testkit.Must(t, errors.Join(l.MarkSnapshot(wal.Snapshot{Index: 3, Term: 1, ConfState: conf}), l.Close()))
		}
	}
	for _, c := range []struct {
		name   string
		make   func(t *testing.T, o Options)
		want   string // all changes in the WAL
		term   uint64 // the term of the last change
		commit uint64
	}{
		{"three members", func(*testing.T, Options) {}, all + " -" + m3 + " -" + m2, 1, 5},
		{"one more, and one less", func(t *testing.T, o Options) {
			change(t, o, remove(third), 4)
			change(t, o, add(0x44), 5)
		}, all + " -" + m3 + " +44 -44 -" + m2, 3, 7},
		{"a learner", func(t *testing.T, o Options) { change(t, o, learn(0x44), 4) }, all + " +44 -44 -" + m3 + " -" + m2, 3, 7},
		{"an addition that is not committed", func(t *testing.T, o Options) { change(t, o, add(0x44), 3) }, all + " +44 -44 -" + m3 + " -" + m2, 3, 7},
		{"its own removal, which is not committed", func(t *testing.T, o Options) {
			change(t, o, remove(ours), 3)
			change(t, o, add(0x44), 3)
		}, all + " +44 -44 -" + m3 + " -" + m2, 3, 8},
		{"an addition that is applied", func(t *testing.T, o Options) {
			change(t, o, add(0x44), 3)
			f := testkit.Value(store.Open(o.Paths().Database, o.Store))(t)
			testkit.Must(t, errors.Join(f.Commit(store.ConsistentIndex{Index: 4, Term: 3}), f.Close()))
		}, all + " +44 -44 -" + m3 + " -" + m2, 3, 7},
		{"a snapshot of the log", snapshot(&raftpb.ConfState{Voters: []uint64{uint64(ours), uint64(third)}, Learners: []uint64{0x55}}), "-55 -" + m3, 1, 5},
		{"this member is not there", snapshot(&raftpb.ConfState{Voters: []uint64{uint64(third), uint64(second)}}), "+" + self + " -" + m3 + " -" + m2, 1, 6},
		{"this member does not vote", func(t *testing.T, o Options) { change(t, o, learn(ours), 4) }, all + " +" + self + " ^" + self + " -" + m3 + " -" + m2, 3, 7},
		{"its removal as the last voter, which is rejected", func(t *testing.T, o Options) {
			change(t, o, remove(third), 4)
			change(t, o, remove(second), 5)
			change(t, o, remove(ours), 6)
		}, all + " -" + m3 + " -" + m2 + " -" + self, 3, 6},
	} {
		t.Run(c.name, func(t *testing.T) {
			o := initialMember(t.TempDir(), "m1")
			runMember(t, o, 0, 0)
			c.make(t, o)
			o.ForceNew = true
			var before string
			for i := range 2 { // The option may remain set.
				m := testkit.Value(Open(t.Context(), o))(t)
				if got := texts(changes(t, m)); got != c.want {
					t.Errorf("the log changes %s\nwant            %s", got, c.want)
				}
				hard, _, err := m.Log.InitialState()
				testkit.Must(t, err)
				last := testkit.Value(m.Log.LastIndex())(t)
				term := testkit.Value(m.Log.Term(last))(t)
				if hard.GetCommit() != c.commit || last != c.commit || term != c.term || hard.GetTerm() != c.term {
					t.Errorf("hard state %v, the log ends at %d of term %d; want %d of term %d", hard, last, term, c.commit, c.term)
				}
				if m.ID != ours || m.Cluster.String() != "aa3e9fbe54ec35b6" || m.New {
					t.Errorf("member %s of cluster %s, new %v", m.ID, m.Cluster, m.New)
				}
				testkit.Must(t, m.Close())
				after := fmt.Sprint(contents(t, o.Paths().Log))
				if i > 0 && after != before {
					t.Error("the second start has changed the log")
				}
				before = after
			}
		})
	}
}

// In a single-member cluster, an entry is committed as soon as it is written, even if the hard
// state does not record that.
func TestForceNewClusterKeepsLogOfSingleMember(t *testing.T) {
	o := singleMember(t.TempDir())
	runMember(t, o, 0, 0)
	l := testkit.Value(wal.Open(o.Paths().Log, o.Log))(t)
	testkit.Must(t, errors.Join(l.Append(&raftpb.HardState{Term: new(uint64(2)), Vote: new(uint64), Commit: new(uint64(1))},
		[]*raftpb.Entry{{Index: new(uint64(2)), Term: new(uint64(2)), Type: raftpb.EntryNormal.Enum()}}, true), l.Close()))
	o.ForceNew = true
	m := testkit.Value(Open(t.Context(), o))(t)
	defer m.Close()
	if last, err := m.Log.LastIndex(); last != 2 || err != nil {
		t.Errorf("the log ends at %d, %v", last, err)
	}
}

func TestForceNewClusterRejectsRemovedMember(t *testing.T) {
	o := singleMember(t.TempDir())
	runMember(t, o, 2, 2)
	m := testkit.Value(Open(t.Context(), o))(t)
	testkit.Must(t, m.Close())
	put(t, o, store.MembersRemoved, m.ID.String(), "removed")
	o.ForceNew = true
	expectRejection(t, o, nil, "member "+m.ID.String()+" was removed from its cluster", "force-new-cluster", "restore its database")

	o = initialMember(t.TempDir(), "m1")
	runMember(t, o, 0, 0)
	id := testkit.Value(wal.IdentityOf(o.Paths().Log))(t)
	// The member was killed before it applied the removal.
	change(t, o, member.Change{Type: raftpb.ConfChangeRemoveNode, ID: member.ID(id.Member)}, 4)
	o.ForceNew = true
	expectRejection(t, o, nil, "was removed from its cluster")
}

// If force-new-cluster stays set, it must not remove members that were added later.
func TestForceNewClusterLeftInConfigurationRemovesNoMember(t *testing.T) {
	added := member.Change{Type: raftpb.ConfChangeAddNode, ID: 0x44, Member: member.Member{PeerURLs: []string{"http://127.0.0.1:7"}}}
	for name, forceFirst := range map[string]bool{"a first start": true, "a later one": false} {
		o := singleMember(t.TempDir())
		o.ForceNew = forceFirst
		runMember(t, o, 0, 0)
		o.ForceNew = true
		runMember(t, o, 0, 0)
		change(t, o, added, 2)
		for _, step := range []struct {
			force bool
			want  string
		}{{true, " +44"}, {true, " +44"}, {false, " +44"}, {true, " +44 -44"}} {
			var log testkit.Log
			o.ForceNew, o.Logger = step.force, log.Logger()
			m := testkit.Value(Open(t.Context(), o))(t)
			if got, want := texts(changes(t, m)), "+"+m.ID.String()+step.want; got != want {
				t.Errorf("%s, then with the option %v: the log changes %s, want %s", name, step.force, got, want)
			}
			testkit.Must(t, m.Close())
			if without := step.force && step.want == " +44"; strings.Contains(log.String(), "remove it from the configuration") != without {
				t.Errorf("%s, then with the option %v: the log says %s", name, step.force, &log)
			}
		}
	}
}

// etcd creates a cluster without members in this case.
func TestForceNewClusterHandlesJoinerThatWasNeverContacted(t *testing.T) {
	o := joiner(t.TempDir(), running())
	m, err := Open(t.Context(), o)
	testkit.Must(t, err)
	testkit.Must(t, m.Close())
	o.ForceNew, o.Peers = true, nil
	m, err = Open(t.Context(), o)
	testkit.Must(t, err)
	defer m.Close()
	all := changes(t, m)
	if texts(all) != "+33" || all[0].Member.PeerURLs[0] != fallbackPeerURL {
		t.Errorf("%v", all)
	}
	if e := entries(t, m); e[0].GetTerm() != 1 || e[0].GetIndex() != 1 {
		t.Errorf("%v", e)
	}
}

// etcd behaves the same way.
func TestForceNewClusterOfAnEmptyDirectoryIsAFirstStart(t *testing.T) {
	o := singleMember(t.TempDir())
	o.ForceNew = true
	m := testkit.Value(Open(t.Context(), o))(t)
	defer m.Close()
	if got := texts(changes(t, m)); !m.New || got != "+"+m.ID.String() {
		t.Errorf("new %v, changes %s", m.New, got)
	}
}

// runningPeers is a cluster whose members respond at the given URLs.
type runningPeers struct {
	noPeers
	report member.Report
	urls   []string
	quorum bool
}

func (p runningPeers) Report(_ context.Context, url string) (member.Report, error) {
	if !slices.Contains(p.urls, url) {
		return member.Report{}, errors.New("connection refused")
	}
	return p.report, nil
}

func (p runningPeers) DowngradeEnabled(context.Context, string) (bool, error) {
	if !p.quorum {
		return false, context.DeadlineExceeded
	}
	return false, nil
}

// oneOfThree returns the options of a stopped member whose database lists three members, and the
// report of that cluster.
func oneOfThree(t *testing.T) (Options, member.Report) {
	t.Helper()
	return withStoredMembers(t, initialMember(t.TempDir(), "m1"))
}

func withStoredMembers(t *testing.T, o Options) (Options, member.Report) {
	t.Helper()
	m := testkit.Value(Open(t.Context(), o))(t)
	membership, rows := testkit.Value(member.Load(emptyStore{}))(t), &store.Batch{}
	for _, c := range changes(t, m) {
		membership.Apply(c, rows)
	}
	testkit.Must(t, errors.Join(m.Store.Commit(store.ConsistentIndex{Index: uint64(len(o.Cluster)), Term: 1}, rows), m.Close()))
	return o, member.Report{Cluster: m.Cluster, Members: membership.Members()}
}

func TestForceNewClusterAsksTheOthersFirst(t *testing.T) {
	for name, c := range map[string]struct {
		prepare func(o *Options, p *runningPeers)
		forced  bool
		former  int // how many members it keeps looking for
	}{
		"the others have quorum":     {func(*Options, *runningPeers) {}, false, 0},
		"they have none":             {func(_ *Options, p *runningPeers) { p.quorum = false }, true, 2},
		"they are another cluster":   {func(_ *Options, p *runningPeers) { p.report.Cluster++ }, true, 2},
		"the original still runs":    {func(o *Options, p *runningPeers) { p.urls = append(p.urls, o.Advertised...) }, true, 0},
		"it is a copy at other URLs": {func(o *Options, _ *runningPeers) { o.Advertised, o.Cluster = []string{"http://127.0.0.1:9"}, nil }, true, 0},
	} {
		t.Run(name, func(t *testing.T) {
			o, report := oneOfThree(t)
			peers := runningPeers{report: report, urls: o.peerQuery().otherURLs(o.Cluster), quorum: true}
			c.prepare(&o, &peers)
			o.ForceNew, o.Peers = true, peers
			if !c.forced {
				expectRejection(t, o, ErrCluster, "the cluster is alive", "has quorum")
				return
			}
			m := testkit.Value(Open(t.Context(), o))(t)
			defer m.Close()
			stored := m.Machine.Members().View()
			if contacted := m.PeerView(stored).Members(); len(stored.Members()) != 3 || len(contacted) != 1 || contacted[0].ID != m.ID {
				t.Errorf("of the members %v, the transport sees %v", stored.Members(), contacted)
			}
			if r := testkit.Value(o.Paths().ReadRecovery())(t); len(r.Former) != c.former || !m.Recovered() {
				t.Errorf("the former members are %v, and the record exists: %v", r.Former, m.Recovered())
			}
		})
	}
}

func TestFormerMembersStayHiddenUntilTheirRemovalIsInTheDatabase(t *testing.T) {
	o, _ := oneOfThree(t)
	o.ForceNew = true
	testkit.Must(t, testkit.Value(Open(t.Context(), o))(t).Close())
	o.ForceNew = false
	m := testkit.Value(Open(t.Context(), o))(t)
	stored := m.Machine.Members().View()
	if contacted := m.PeerView(stored).Members(); len(stored.Members()) != 3 || len(contacted) != 1 {
		t.Errorf("of the members %v, the transport sees %v", stored.Members(), contacted)
	}
	applied := store.ConsistentIndex{Index: testkit.Value(m.Log.LastIndex())(t), Term: 1}
	testkit.Must(t, errors.Join(m.Store.Commit(applied, &store.Batch{}), m.Close()))
	m = testkit.Value(Open(t.Context(), o))(t)
	defer m.Close()
	if m.Forced() {
		t.Error("the recovery is resumed although it is complete")
	}
}

func TestNewMemberDoesNotInheritTheRecordOfARecovery(t *testing.T) {
	o := initialMember(t.TempDir(), "m1")
	testkit.Must(t, testkit.Value(Open(t.Context(), o))(t).Close())
	testkit.Must(t, o.Paths().WriteRecovery(Recovery{}))
	testkit.Must(t, errors.Join(os.RemoveAll(o.Paths().Log), os.RemoveAll(o.Paths().Snap)))
	m := testkit.Value(Open(t.Context(), o))(t)
	defer m.Close()
	if m.Recovered() {
		t.Error("the new member counts as recovered, and would reject its first leader")
	}
}

func TestForceNewClusterRecordsMembersThatOnlyTheWALHas(t *testing.T) {
	o := initialMember(t.TempDir(), "m1")
	testkit.Must(t, testkit.Value(Open(t.Context(), o))(t).Close())
	o.ForceNew = true
	testkit.Must(t, testkit.Value(Open(t.Context(), o))(t).Close())
	var urls []string
	for _, m := range testkit.Value(o.Paths().ReadRecovery())(t).Former {
		urls = append(urls, m.PeerURLs...)
	}
	want := o.peerQuery().otherURLs(o.Cluster)
	if !slices.Equal(slices.Sorted(slices.Values(urls)), slices.Sorted(slices.Values(want))) {
		t.Errorf("the recorded URLs are %v, want %v", urls, want)
	}
}

func TestForceNewClusterKeepsUncommittedEntries(t *testing.T) {
	o, _ := oneOfThree(t)
	l := testkit.Value(wal.Open(o.Paths().Log, o.Log))(t)
	testkit.Must(t, errors.Join(l.Append(&raftpb.HardState{Term: new(uint64(2)), Vote: new(uint64), Commit: new(uint64(3))},
		[]*raftpb.Entry{{Index: new(uint64(4)), Term: new(uint64(2)), Type: raftpb.EntryNormal.Enum()}}, true), l.Close()))
	o.ForceNew = true
	m := testkit.Value(Open(t.Context(), o))(t)
	defer m.Close()
	if all := entries(t, m); len(all) != 6 || all[3].GetType() != raftpb.EntryNormal {
		t.Errorf("the log is %v", all)
	}
}

// describedPeers also report the end of their logs.
type describedPeers struct {
	runningPeers
	status peer.MemberStatus
}

func (p describedPeers) MemberStatus(context.Context, string) (peer.MemberStatus, error) {
	return p.status, nil
}

func TestForceRequestAppliesOnceAndOnlyIfItStillPassesTheCheck(t *testing.T) {
	for name, c := range map[string]struct {
		running            int // of the four other members
		status             peer.MemberStatus
		isSilent, isOwnURL bool
		age                time.Duration
		canceled           string
	}{
		"all are down":             {},
		"one has an older log":     {running: 1},
		"one has a newer log":      {running: 1, status: peer.MemberStatus{Log: peer.LogEnd{Term: 2, Index: 4}}, canceled: "has entries"},
		"one has quorum":           {running: 1, status: peer.MemberStatus{HasLeader: true}, canceled: "has quorum"},
		"two wait for this member": {running: 2, canceled: "part of a quorum"},
		"one cannot be asked":      {running: 1, isSilent: true, canceled: "cannot be asked"},
		"one URL is this host's":   {running: 1, isSilent: true, isOwnURL: true},
		"it is old":                {age: 48 * time.Hour, canceled: "expires after 15 minutes"},
		"it is from the future":    {age: -48 * time.Hour, canceled: "expires after 15 minutes"},
		"it is ten minutes old":    {age: 10 * time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			o := singleMember(t.TempDir())
			var open []string
			for i := range 4 {
				address := testkit.FreeAddress(t)
				o.Cluster = append(o.Cluster, Seed{fmt.Sprint("other", i), []string{"http://" + address}})
				if i < c.running {
					l := testkit.Value(net.Listen("tcp", address))(t)
					t.Cleanup(func() { l.Close() })
					open = append(open, "http://"+address)
				}
			}
			o, report := withStoredMembers(t, o)
			if !c.isSilent {
				o.Peers = describedPeers{runningPeers{report: report, urls: open, quorum: c.status.HasLeader}, c.status}
			}
			if !c.isOwnURL {
				open = nil
			}
			testkit.Must(t, o.Paths().RequestForce(open...))
			testkit.Must(t, os.Chtimes(o.Paths().ForceRequest(), time.Time{}, time.Now().Add(-c.age)))
			var log testkit.Log
			o.Logger = log.Logger()
			m := testkit.Value(Open(t.Context(), o))(t)
			testkit.Must(t, m.Close())
			_, err := os.Stat(filepath.Join(o.Paths().Own, requestFile))
			if m.Forced() != (c.canceled == "") || !errors.Is(err, os.ErrNotExist) {
				t.Errorf("forced %v, and the request: %v", m.Forced(), err)
			}
			testkit.Contains(t, log.String(), c.canceled)
		})
	}
}

func TestFailedStartSaysThatTheRecoveryIsCanceled(t *testing.T) {
	o, _ := oneOfThree(t)
	err := o.Paths().RequestForceDuring(func() error { return os.ErrDeadlineExceeded })
	testkit.Contains(t, fmt.Sprint(err), os.ErrDeadlineExceeded.Error(), "the recovery is canceled")
}

func TestForceRequestOutlivesASuccessfulStartThatHasNotReadIt(t *testing.T) {
	o, _ := oneOfThree(t)
	testkit.Must(t, o.Paths().RequestForceDuring(func() error { return nil }, "a", "b"))
	if got := testkit.Value(o.Paths().readRequest())(t); fmt.Sprint(got) != "[a b]" {
		t.Errorf("the request has the URLs %q", got)
	}
}

func TestRestoreRejectsTheIDsOfARunningCluster(t *testing.T) {
	o, report := oneOfThree(t)
	o.Peers = runningPeers{report: report, urls: o.peerQuery().otherURLs(o.Cluster)}
	testkit.Must(t, CheckIDsUnused(t.Context(), o)) // The others were restored first, and wait for this member.
	for i := range report.Members {
		report.Members[i].ClientURLs = []string{"http://127.0.0.1:9"}
	}
	err := CheckIDsUnused(t.Context(), o)
	if err == nil {
		t.Fatal("the restore may proceed")
	}
	testkit.Contains(t, err.Error(), "would undo it")
	o.Token = "another"
	testkit.Must(t, CheckIDsUnused(t.Context(), o))
}
