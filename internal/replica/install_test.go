package replica

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

// A member may apply a membership change only after Raft has accepted a snapshot with a later
// index. Raft must not revert to the older membership.
func TestMembershipChangeOlderThanSnapshotIsIgnored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var held atomic.Bool
		goOn := make(chan struct{})
		board, _, members := startCluster(t, 3, func(h *testMember) {
			h.options.CatchupEntries = 10
			h.publish = func(*mvcc.View, int64, []*mvcc.Event) {
				if h.self == 3 && held.Load() {
					<-goOn
				}
			}
		})
		leader, _ := leaderOf(t, members)
		for leader == members[2] {
			testkit.Must(t, leader.Transfer(t.Context(), 1))
			leader, _ = leaderOf(t, members)
		}
		late := members[2]
		held.Store(true)
		leader.mustPut("k", "v")
		testkit.Must(t, leader.Change(t.Context(), member.Change{
			Type: raftpb.ConfChangeAddLearnerNode, ID: 4,
			Member: member.Member{ID: 4, PeerURLs: []string{"http://127.0.0.1:9"}, Learner: true},
		}))
		at := leader.Status().Applied
		testkit.Eventually(t, "the addition is committed at the slow member", func() bool { return late.Status().Commit >= at })
		board.isolate(3, true)
		testkit.Must(t, leader.Change(t.Context(), member.Change{Type: raftpb.ConfChangeRemoveNode, ID: 4, Member: member.Member{ID: 4}}))
		for i := range 300 {
			leader.mustPut(fmt.Sprintf("k%03d", i), "v")
		}
		at = leader.Status().Applied
		board.isolate(3, false)
		testkit.Eventually(t, "raft has the snapshot", func() bool { return late.Status().Commit >= at })
		close(goOn)
		testkit.Eventually(t, "the snapshot is installed", func() bool {
			_, ok := late.get("k299")
			return ok
		})
		testkit.Must(t, late.Barrier(t.Context()))
		learners, err := callLoop(t.Context(), late.Replica, func(l *loop, reply reply[[]uint64]) {
			reply(slices.Clone(l.core.conf.GetLearners()), nil)
		})
		testkit.Must(t, err)
		if len(learners) > 0 {
			t.Errorf("raft has the learners %v, which were removed", learners)
		}
	})
}

func addLearner(id member.ID) member.Change {
	learner := member.Member{ID: id, PeerURLs: []string{fmt.Sprint("http://127.0.0.1:", uint64(id))}, Learner: true}
	return member.Change{Type: raftpb.ConfChangeAddLearnerNode, ID: id, Member: learner}
}

// The leader's message describes an older entry than its database, as that of a restarted etcd does.
// Between the two are puts, a new term and a membership change.
func TestDatabaseAheadOfItsMessageIsInstalledAtItsOwnIndex(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var stale atomic.Pointer[raftpb.Snapshot]
		var tries atomic.Int64
		board, leader, lost := fallBehind(t, func(h *testMember) {
			send := h.sendSnapshot
			h.sendSnapshot = func(m *raftpb.Message, image *store.Copy) {
				if tries.Add(1) > 10 { // Endless retries would keep simulated time from advancing.
					t.Error("the snapshot is rejected repeatedly", image.Close())
					return
				}
				m.Snapshot = stale.Load()
				send(m, image)
			}
		})
		testkit.Value(leader.Propose(t.Context(), &state.Request{ClusterVersionSet: &membershippb.ClusterVersionSetRequest{Ver: "3.6.0"}}, nil))(t)
		stale.Store(snapshotOf(leader.View()))
		third := 1 + 2 + 3 - leader.deps.Member - lost.self
		testkit.Must(t, leader.Transfer(t.Context(), member.ID(third)))
		testkit.Must(t, board.lines[third].Transfer(t.Context(), member.ID(leader.deps.Member)))
		leader.mustPut("between", "v")
		testkit.Must(t, leader.Change(t.Context(), addLearner(4)))
		revision, want := leader.mustPut("between", "w"), leader.View()
		board.connect(third, nil) // The leader now needs the receiver for a quorum.

		var crashed *testMember
		lost.onLoad = func() { crashed = lost.clone(t) }
		back := lost.start(t)
		board.connect(lost.self, back.Replica)
		testkit.Eventually(t, "the snapshot is installed", func() bool { return back.Status().Applied >= want.Applied })
		board.connect(lost.self, nil)
		checkLearner := func(r *runningMember) {
			t.Helper()
			learners := testkit.Value(callLoop(t.Context(), r.Replica, func(l *loop, reply reply[[]uint64]) {
				reply(slices.Clone(l.core.conf.GetLearners()), nil)
			}))(t)
			if !slices.Equal(learners, []uint64{4}) {
				t.Errorf("raft has the learners %v, want 4", learners)
			}
		}
		checkLearner(back)
		back.close()
		testkit.Must(t, back.err)

		// The member crashes after the WAL was reset. Startup renames the file that the WAL refers to.
		crashed.onLoad = nil
		log := testkit.Value(wal.Open(crashed.walDir(), crashed.wal))(t)
		start := log.Start()
		testkit.Must(t, log.Close())
		if start.Index != want.Applied || start.Term != want.Term {
			t.Fatalf("the WAL starts after entry %d of term %d, want %d of term %d", start.Index, start.Term, want.Applied, want.Term)
		}
		testkit.Must(t, os.Rename(filepath.Join(crashed.snapDir(), snapDBName(start.Index)), filepath.Join(crashed.snapDir(), "db")))
		again := crashed.start(t)
		checkLearner(again)
		board.connect(lost.self, again.Replica)
		testkit.Must(t, again.Barrier(t.Context()))
		if got := again.mustPut("after", "v"); got != revision+1 {
			t.Errorf("the next put has revision %d, want %d", got, revision+1)
		}
		reply := testkit.Value(again.View().Range(&pb.RangeRequest{Key: []byte("between")}))(t)
		if len(reply.KVs) != 1 {
			t.Errorf("the key between the two indexes has %d records", len(reply.KVs))
		}
	})
}

func TestDatabaseAheadOfItsMessageNeedsAPossibleTerm(t *testing.T) {
	m := &raftpb.Message{Term: new(uint64(5)), Snapshot: &raftpb.Snapshot{
		Metadata: &raftpb.SnapshotMetadata{Index: new(uint64(10)), Term: new(uint64(3))},
	}}
	for term, valid := range map[uint64]bool{0: false, 2: false, 3: true, 5: true, 6: false} {
		if err := checkPosition(m, store.ConsistentIndex{Index: 11, Term: term}); (err == nil) != valid {
			t.Errorf("term %d: %v", term, err)
		}
	}
}

// The rows of etcd 3.5 may lack a promotion, so they cannot provide the Raft configuration.
func TestDatabaseOfEtcd35AheadOfItsMessageNeedsUnchangedVoters(t *testing.T) {
	type history func(*member.Members, *store.Batch)
	change := func(c member.Change) history {
		return func(ms *member.Members, rows *store.Batch) { ms.Apply(c, rows) }
	}
	promoteWithoutRow := func(ms *member.Members, _ *store.Batch) {
		ms.Apply(member.Change{Type: raftpb.ConfChangeAddNode, ID: 3, Member: member.Member{ID: 3}, Promote: true}, &store.Batch{})
	}
	remove := func(id member.ID) history { return change(member.Change{Type: raftpb.ConfChangeRemoveNode, ID: id}) }
	upgrade := func(ms *member.Members, rows *store.Batch) { ms.SetVersion(member.Version{Major: 3, Minor: 6}, rows) }
	promoted := []history{promoteWithoutRow}
	for name, c := range map[string]struct {
		before, between []history // relative to the message's entry
		accepted        bool
	}{
		"an earlier promotion":      {before: promoted, accepted: true},
		"a promotion":               {between: promoted},
		"an addition":               {before: promoted, between: []history{change(addLearner(4))}},
		"a removal":                 {before: promoted, between: []history{remove(3)}},
		"an addition and a removal": {before: promoted, between: []history{change(addLearner(4)), remove(4)}},
		"a new cluster version":     {before: promoted, between: []history{upgrade}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				members, rows := member.EmptyTree().Members, &store.Batch{}
				members.SetVersion(member.Version{Major: 3, Minor: 5}, rows)
				for _, id := range []member.ID{self, 2} {
					members.Apply(member.Change{Type: raftpb.ConfChangeAddNode, ID: id, Member: member.Member{ID: id}}, rows)
				}
				members.Apply(addLearner(3), rows)
				for _, step := range c.before {
					step(members, rows)
				}
				m := &raftpb.Message{
					Type: raftpb.MsgSnap.Enum(), From: new(uint64(2)), To: new(uint64(self)), Term: new(uint64(9)),
					Snapshot: &raftpb.Snapshot{Data: members.Tree(), Metadata: &raftpb.SnapshotMetadata{
						ConfState: members.ConfState(), Index: new(uint64(100)), Term: new(uint64(7)),
					}},
				}
				for _, step := range c.between {
					step(members, rows)
				}
				path := filepath.Join(t.TempDir(), "db")
				file := testkit.Value(store.Open(path, store.Options{}))(t)
				testkit.Must(t, errors.Join(file.Commit(store.ConsistentIndex{Index: 102, Term: 8}, rows), file.Close()))

				h := newTestMember(t)
				r := h.start(t)
				r.mustPut("k", "v")
				sender := member.Member{ID: 2, PeerURLs: []string{"http://sender"}} // The only voter accepts no leader.
				testkit.Must(t, r.Change(t.Context(), member.Change{Type: raftpb.ConfChangeAddNode, ID: 2, Member: sender}))
				err := r.Receive(t.Context(), m, bytes.NewReader(testkit.Value(os.ReadFile(path))(t)))
				if !c.accepted {
					if !errors.Is(err, ErrSnapshot) {
						t.Errorf("receive: %v", err)
					}
					return
				}
				testkit.Must(t, err)
				testkit.Eventually(t, "the snapshot is installed", func() bool { return r.Status().Applied == 102 })
				r.close()
				again := h.start(t)
				for _, conf := range []*raftpb.ConfState{again.log.Start().ConfState, again.View().Members.ConfState()} {
					if !slices.Equal(conf.GetVoters(), []uint64{2, 3, self}) {
						t.Errorf("the configuration is %v, want three voters", conf)
					}
				}
			})
		})
	}
}

// Readers retry without a delay, so an invalid view must not be returned twice.
func TestReadDuringAnInstallationIsRetriedAtMostOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		board, _, lost := fallBehind(t)
		var back *runningMember
		retries := make(chan int)
		lost.onLoad = func() {
			old := back.View()
			go func() {
				n := 0
				for v := old; v == old; v = back.View() {
					if v.Keys.TooOld() {
						n++
					}
					runtime.Gosched()
				}
				retries <- n
			}()
		}
		back = lost.start(t)
		board.connect(lost.self, back.Replica)
		if n := <-retries; n > 1 {
			t.Errorf("the read was retried %d times", n)
		}
	})
}

func TestReceivedDatabaseWithCorrectMembersIsNotWritten(t *testing.T) {
	path := filepath.Join(t.TempDir(), "db")
	file := testkit.Value(store.Open(path, store.Options{NoSync: true}))(t)
	testkit.Must(t, errors.Join(file.Commit(store.ConsistentIndex{Index: 1, Term: 1}, &store.Batch{}), file.Close()))
	before := testkit.Value(os.ReadFile(path))(t)
	testkit.Must(t, new(Replica).repairMembership(path, member.EmptyTree().Members.View()))
	if !bytes.Equal(before, testkit.Value(os.ReadFile(path))(t)) {
		t.Error("the file has changed")
	}
}
