package replica

import (
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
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
