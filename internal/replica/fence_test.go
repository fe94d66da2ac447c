package replica

import (
	"errors"
	"testing"
	"testing/synctest"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

func TestFenceAdmitsOnlyTheLeaderOfItsTermWithItsVoters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, _, members := startCluster(t, 3)
		leader, follower := leaderOf(t, members)
		testkit.Must(t, leader.Barrier(t.Context()))
		term, all := leader.Status().Term, []member.ID{1, 2, 3}
		for name, err := range map[string]error{
			"follower":     Fence{term, all}.Propose(t.Context(), follower.Replica, state.NewGrant(7, 60)),
			"earlier term": Fence{term - 1, all}.Propose(t.Context(), leader.Replica, state.NewGrant(7, 60)),
			"other voters": Fence{term, []member.ID{1, 2, 4}}.Propose(t.Context(), leader.Replica, state.NewGrant(7, 60)),
		} {
			if !errors.Is(err, ErrFenced) {
				t.Errorf("%s: got %v, want ErrFenced", name, err)
			}
		}
		removed := member.ID(follower.Status().Member)
		testkit.Must(t, Fence{term, all}.Change(t.Context(), leader.Replica, member.Change{Type: raftpb.ConfChangeRemoveNode, ID: removed}))
		if _, granted := leader.View().Leases.Lease(7); granted || !leader.View().Members.Removed(removed) {
			t.Errorf("lease granted: %v; members: %v", granted, leader.View().Members.Members())
		}
		if err := (Fence{term, all}).Propose(t.Context(), leader.Replica, state.NewGrant(7, 60)); !errors.Is(err, ErrFenced) {
			t.Errorf("after the removal: got %v, want ErrFenced", err)
		}
	})
}
