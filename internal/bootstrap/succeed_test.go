package bootstrap

import (
	"errors"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/replica/peer"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

func TestNextRevisionFollowsTheClockUnlessThatIsBehind(t *testing.T) {
	start := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
	for _, c := range []struct {
		highest int64
		now     time.Time
		want    int64
	}{
		{7, start.Add(time.Second), 100_000},
		{99_999, start.Add(time.Second), 100_000},
		{100_000, start.Add(time.Second), 100_000 + DefaultBump},
		{7, time.Unix(0, 0), 7 + DefaultBump},
		{7, start.AddDate(31, 0, 0), 97_830_720_000_000}, // It still has 14 digits.
	} {
		if got := NextRevision(c.highest, c.now); got != c.want {
			t.Errorf("after revision %d at %v: got %d, want %d", c.highest, c.now, got, c.want)
		}
	}
}

// strandedMember returns one of three stopped members. Its WAL ends with an uncommitted put at entry 4, and an empty entry.
func strandedMember(t *testing.T) Options {
	t.Helper()
	o, _ := oneOfThree(t)
	data := testkit.Value(state.Encode(&state.Request{Header: &pb.RequestHeader{}, Put: &pb.PutRequest{Key: []byte("k"), Value: []byte("kept")}}, nil))(t)
	term := new(uint64(2))
	l := testkit.Value(wal.Open(o.Paths().Log, o.Log))(t)
	testkit.Must(t, errors.Join(l.Append(&raftpb.HardState{Term: term, Vote: new(uint64), Commit: new(uint64(3))}, []*raftpb.Entry{
		{Index: new(uint64(4)), Term: term, Type: raftpb.EntryNormal.Enum(), Data: data},
		{Index: new(uint64(5)), Term: term, Type: raftpb.EntryNormal.Enum()},
	}, true), l.Close()))
	return o
}

func expireRequest(t *testing.T, o Options) {
	t.Helper()
	testkit.Must(t, os.Chtimes(o.Paths().ForceRequest(), time.Time{}, time.Now().Add(-2*RequestLifetime)))
}

// wantRaised opens a member that strandedMember has returned, and checks that it has been recovered since the given time.
func wantRaised(t *testing.T, o Options, since time.Time) {
	t.Helper()
	m := testkit.Value(Open(t.Context(), o))(t)
	defer m.Close()
	keys := m.Machine.View().Keys
	if keys.Revision() < NextRevision(2, since) || keys.Compacted() != keys.Revision() {
		t.Errorf("the revision is %d, and compacted at %d", keys.Revision(), keys.Compacted())
	}
	testkit.Contains(t, value(t, m, "k"), "kept")
	if first := testkit.Value(m.Log.FirstIndex())(t); first != 8 || m.Origin != (member.Position{Index: 7, Revision: keys.Revision()}) {
		t.Errorf("a new member could replay the log from entry %d, and the origin is %v", first, m.Origin)
	}
	want := peer.Extent{Cluster: m.Cluster, Revision: 2, Log: peer.LogEnd{Term: 2, Index: 5}}
	if r := testkit.Value(o.Paths().ReadRecovery())(t); r.Kept != want || len(r.Former) != 2 {
		t.Errorf("the record is %+v, want two members and %+v", r, want)
	}
}

func TestRecoveryRaisesTheRevisionInPlace(t *testing.T) {
	o, began := strandedMember(t), time.Now()
	testkit.Must(t, o.Paths().RequestForce())
	wantRaised(t, o, began)
	wantRaised(t, o, began)
}

// The members that have joined since the earlier recovery may have had quorum during this one.
func TestRecoveryDoesNotTakeTheTimeOfAnEarlierOne(t *testing.T) {
	o, began := strandedMember(t), time.Now()
	earlier := Recovery{Former: []FormerMember{{Member: member.Member{ID: 0x99}}}, Time: began.Add(-time.Hour)}
	testkit.Must(t, errors.Join(o.Paths().WriteRecovery(earlier), o.Paths().RequestForce()))
	testkit.Value(Open(t.Context(), o))(t).Close()
	if r := testkit.Value(o.Paths().ReadRecovery())(t); r.Time.Before(began) || len(r.Former) != 3 {
		t.Errorf("the record is %+v", r)
	}
}

func TestInterruptedRecoveryIsCompletedAfterItsRequestHasExpired(t *testing.T) {
	o, began := strandedMember(t), time.Now()
	testkit.Must(t, o.Paths().RequestForce())
	origin := filepath.Join(o.Paths().Own, originFile)
	o.Progress = func(step string) {
		if step == "applying the WAL" { // The origin cannot be replaced, so the start fails just before the jump.
			testkit.Must(t, errors.Join(os.Remove(origin), os.Mkdir(origin, 0o700)))
		}
	}
	if m, err := Open(t.Context(), o); err == nil {
		m.Close()
		t.Fatal("the start was not interrupted")
	}
	o.Progress = nil
	testkit.Must(t, os.Remove(origin))
	expireRequest(t, o)
	wantRaised(t, o, began)

	testkit.Must(t, o.Paths().RequestForce()) // as if the start had crashed before it deleted the request
	wantRaised(t, o, began)
}

func TestForceNewClusterKeepsTheRevision(t *testing.T) {
	o := strandedMember(t)
	o.ForceNew = true
	m := testkit.Value(Open(t.Context(), o))(t)
	defer m.Close()
	if revision := m.Machine.Revision(); revision != 1 {
		t.Errorf("the revision is %d before the WAL is replayed", revision)
	}
}

func TestOnlyClientsWritesCountAsNewer(t *testing.T) {
	o := strandedMember(t)
	for end, want := range map[peer.LogEnd]bool{{Term: 2, Index: 3}: true, {Term: 1, Index: 9}: true, {Term: 2, Index: 4}: false, {Term: 3, Index: 2}: false} {
		if got := testkit.Value(o.Paths().HasWriteAfter(end))(t); got != want {
			t.Errorf("after %v: got %t", end, got)
		}
	}
}

func TestRestoredMemberStartsOnlyWithAValidRequest(t *testing.T) {
	old, report := oneOfThree(t)
	source := testkit.Value(store.Open(old.Paths().Database, old.Store))(t)
	defer source.Close()
	l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	defer l.Close()
	former := member.Member{ID: report.Members[1].ID, PeerURLs: []string{"http://" + l.Addr().String()}}
	o := singleMember(t.TempDir())
	_, _, err := CreateFrom(t.Context(), o, Source{Database: source, Succession: Succession{
		Removed: []member.ID{former.ID}, Predecessors: []member.ClusterID{report.Cluster, 0}, Request: true,
		Recovery: &Recovery{Restored: true, Former: []FormerMember{{Member: former}}},
	}})
	testkit.Must(t, err)
	wantRejected := func(reason string) {
		t.Helper()
		_, err := Open(t.Context(), o)
		if !errors.Is(err, ErrCluster) {
			t.Fatalf("got %v", err)
		}
		testkit.Contains(t, err.Error(), reason, `run "kvd cluster recover" again`)
	}

	o.Peers = describedPeers{runningPeers{report: report, urls: former.PeerURLs, quorum: true}, peer.MemberStatus{HasLeader: true}}
	wantRejected("has quorum")
	testkit.Must(t, l.Close())
	expireRequest(t, o)
	wantRejected("expires after 15 minutes")

	confirmed := time.Now()
	testkit.Must(t, o.Paths().RequestForce())
	m := testkit.Value(Open(t.Context(), o))(t)
	defer m.Close()
	members := m.Machine.Members().View()
	if !members.Removed(former.ID) || len(members.Predecessors()) != 1 || !members.Succeeds(report.Cluster) || m.Recovered() {
		t.Errorf("the cluster has removed %v, and replaces %v", members.RemovedIDs(), members.Predecessors())
	}
	if r := testkit.Value(o.Paths().ReadRecovery())(t); r.Time.Before(confirmed) || m.Machine.Revision() < NextRevision(1, confirmed) {
		t.Errorf("the cluster began at %v, with revision %d", r.Time, m.Machine.Revision())
	}
}
