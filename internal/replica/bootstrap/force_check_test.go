package bootstrap

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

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
	o := initialMember(t.TempDir(), "m1")
	m := testkit.Value(Open(t.Context(), o))(t)
	membership, rows := testkit.Value(member.Load(emptyStore{}))(t), &store.Batch{}
	for _, c := range changes(t, m) {
		membership.Apply(c, rows)
	}
	testkit.Must(t, errors.Join(m.Store.Commit(store.ConsistentIndex{Index: 3, Term: 1}, rows), m.Close()))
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
			if r := testkit.Value(o.Paths().ReadRecovery())(t); len(r.Former) != c.former {
				t.Errorf("the former members are %v", r.Former)
			}
		})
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

func TestForceRequestAppliesOnceUnlessQuorumIsBack(t *testing.T) {
	for _, quorum := range []bool{false, true} {
		o, report := oneOfThree(t)
		o.Peers = runningPeers{report: report, urls: o.peerQuery().otherURLs(o.Cluster), quorum: quorum}
		testkit.Must(t, o.Paths().RequestForce())
		m := testkit.Value(Open(t.Context(), o))(t)
		testkit.Must(t, m.Close())
		_, err := os.Stat(filepath.Join(o.Paths().Own, requestFile))
		if m.Forced() == quorum || !errors.Is(err, os.ErrNotExist) {
			t.Errorf("with quorum %v: forced %v, and the request: %v", quorum, m.Forced(), err)
		}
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
