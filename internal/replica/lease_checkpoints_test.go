package replica

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

func TestLeaseCheckpointSurvivesRestart(t *testing.T) {
	for _, on := range []bool{true, false} {
		h := newTestMemberWithDefaultTicks(t)
		h.options.LeaseCheckpoints = on
		inFakeTime(t, h, func(t *testing.T, r *runningMember) {
			r.grant(7, 3600)
			time.Sleep(21 * time.Minute)
			want := int64(0)
			if on {
				want = 3600 - 20*60 // at the fourth checkpoint
			}
			l, _ := r.View().Leases.Lease(7)
			if l.Remaining > want || l.Remaining < want-5 {
				t.Errorf("checkpoints %t: %d s at the last one, want %d", on, l.Remaining, want)
			}
			r.close()
			testkit.Must(t, r.err)

			r = h.start(t)
			testkit.Must(t, r.Barrier(t.Context()))
			left := testkit.Value(r.Remaining(t.Context(), 7))(t)
			whole := time.Duration(want) * time.Second
			if !on {
				whole = time.Hour
			}
			if left > whole+time.Second || left < whole-4*time.Second {
				t.Errorf("checkpoints %t: %v left after a restart, want about %v", on, left, whole)
			}
			r.close()
		})
	}
}

func TestRenewalClearsCheckpoint(t *testing.T) {
	h := newTestMemberWithDefaultTicks(t)
	h.options.LeaseCheckpoints = true
	inFakeTime(t, h, func(t *testing.T, r *runningMember) {
		r.grant(7, 3600)
		time.Sleep(6 * time.Minute)
		if l, _ := r.View().Leases.Lease(7); l.Remaining == 0 {
			t.Fatal("no checkpoint")
		}
		before := r.Status().Applied
		for range 3 { // Concurrent renewals wait for the same entry.
			go r.Renew(context.Background(), 7, lease.Observation{}) // Only the last result is checked.
		}
		ttl, err := r.Renew(t.Context(), 7, lease.Observation{})
		if testkit.Must(t, err); ttl != 3600 {
			t.Errorf("TTL %d", ttl)
		}
		if l, _ := r.View().Leases.Lease(7); l.Remaining != 0 {
			t.Errorf("the checkpoint is still %d s", l.Remaining)
		}
		left, err := r.Remaining(t.Context(), 7)
		if testkit.Must(t, err); left < time.Hour-time.Second {
			t.Errorf("%v left, want an hour", left)
		}
		if _, err := r.Renew(t.Context(), 7, lease.Observation{}); err != nil { // There is no checkpoint to clear.
			t.Error(err)
		}
		if n := r.Status().Applied - before; n != 1 {
			t.Errorf("%d entries for the renewals, want 1", n)
		}
	})
}

// The next leader knows of the renewal only through the Raft log.
func TestRenewalClearsCheckpointInFlight(t *testing.T) {
	h := newTestMember(t)
	h.options.LeaseCheckpoints = true
	inFakeTime(t, h, func(t *testing.T, r *runningMember) {
		r.grant(7, 3600)
		_, err := r.Renew(t.Context(), 7, lease.Observation{})
		testkit.Must(t, err)
		late := &pb.LeaseCheckpointRequest{Checkpoints: []*pb.LeaseCheckpoint{{ID: 7, Remaining_TTL: 100}}}
		_, err = r.Propose(t.Context(), &state.Request{LeaseCheckpoint: late}, nil)
		testkit.Must(t, err)
		time.Sleep(time.Second)
		if l, _ := r.View().Leases.Lease(7); l.Remaining != 0 {
			t.Errorf("another leader would give the lease %d s", l.Remaining)
		}
	})
}

// startBeforeCheckpoint starts a cluster with a lease of 310 s whose checkpoint is about to be due.
func startBeforeCheckpoint(t *testing.T, early time.Duration) (c *stallableCluster, leader, follower *runningMember) {
	c = startStallable(t, 3, defaultTimeouts, func(h *testMember) { h.options.LeaseCheckpoints = true })
	leader, follower = leaderOf(t, c.members)
	leader.grant(7, 310)
	time.Sleep(lease.CheckpointInterval - early)
	return c, leader, follower
}

// The followers commit the checkpoint, but the leader cannot apply it, and resigns.
func TestCheckpointInFlightDoesNotShortenRenewal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, leader, follower := startBeforeCheckpoint(t, time.Second)
		c.wal[leader.deps.Member].Store(true)
		testkit.Eventually(t, "the checkpoint is committed", func() bool { return len(follower.View().Leases.Checkpointed()) > 0 })
		ttl, err := leader.Renew(t.Context(), 7, lease.Observation{})
		for i := 0; i < 5 && errors.Is(err, ErrTimeoutApply); i++ { // Split votes can outlast a request.
			ttl, err = leader.Renew(t.Context(), 7, lease.Observation{})
		}
		if errors.Is(err, ErrNotLeader) {
			next, _ := leaderOf(t, c.members)
			ttl, err = next.Renew(t.Context(), 7, lease.Observation{})
		}
		testkit.Must(t, err)
		time.Sleep(time.Minute)
		if _, exists := follower.View().Leases.Lease(7); !exists {
			t.Errorf("the lease expired within a minute of a renewal for %d s", ttl)
		}
	})
}

// The next leader may have renewed the lease since.
func TestDeposedLeaderForwardsNoCheckpoint(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, leader, follower := startBeforeCheckpoint(t, 2*time.Second)
		c.board.drop(func(m *raftpb.Message) bool {
			if m.GetType() == raftpb.MsgProp {
				t.Errorf("member %d forwards a proposal", m.GetFrom())
			}
			return false
		})
		c.wal[leader.deps.Member].Store(true)
		go leader.put("k", "v") // Later proposals are held until this one is written.
		testkit.Within(t, time.Minute, "the follower has another leader", func() bool {
			now := follower.Status().Leader
			return now != 0 && now != leader.deps.Member
		})
		c.wal[leader.deps.Member].Store(false)
		time.Sleep(10 * time.Second)
	})
}

// After checkpoints are disabled, leases still have their last checkpoint.
func TestRenewalClearsCheckpointWhenCheckpointsAreDisabled(t *testing.T) {
	h := newTestMemberWithDefaultTicks(t)
	h.options.LeaseCheckpoints = true
	inFakeTime(t, h, func(t *testing.T, r *runningMember) {
		r.grant(7, 3600)
		time.Sleep(51 * time.Minute)
		r.close()
		testkit.Must(t, r.err)

		h.options.LeaseCheckpoints = false
		r = h.start(t)
		testkit.Must(t, r.Barrier(t.Context()))
		ttl := testkit.Value(r.Renew(t.Context(), 7, lease.Observation{}))(t)
		left, err := r.Remaining(t.Context(), 7)
		if testkit.Must(t, err); ttl != 3600 || left < time.Hour-time.Second {
			t.Errorf("renewed for %d s, and %v are left", ttl, left)
		}
		r.close()
	})
}

func TestCheckpointsAreWrittenOnlyWhileAllowed(t *testing.T) {
	h := newTestMemberWithDefaultTicks(t)
	var allowed atomic.Bool
	h.options.LeaseCheckpoints = true
	h.allowCheckpoints = func(member.View) bool { return allowed.Load() }
	inFakeTime(t, h, func(t *testing.T, r *runningMember) {
		r.grant(7, 3600)
		time.Sleep(6 * time.Minute)
		if ids := r.View().Leases.Checkpointed(); len(ids) != 0 {
			t.Errorf("leases %v have a checkpoint", ids)
		}
		allowed.Store(true)
		time.Sleep(time.Second)
		if len(r.View().Leases.Checkpointed()) != 1 {
			t.Error("the overdue checkpoint was not written")
		}
	})
}

func TestShortLeasesHaveNoCheckpoints(t *testing.T) {
	h := newTestMemberWithDefaultTicks(t)
	h.options.LeaseCheckpoints = true
	inFakeTime(t, h, func(t *testing.T, r *runningMember) {
		r.grant(7, 300)
		before := r.Status().Applied
		for range 8 {
			time.Sleep(4 * time.Minute)
			_, err := r.Renew(t.Context(), 7, lease.Observation{})
			testkit.Must(t, err)
		}
		if n := r.Status().Applied - before; n != 0 {
			t.Errorf("%d entries", n)
		}
	})
}

func TestCheckpointsOfManyLeasesShareEntries(t *testing.T) {
	h := newTestMember(t)
	h.options.LeaseCheckpoints = true
	inFakeTime(t, h, func(t *testing.T, r *runningMember) {
		const leases = 2500
		for id := range lease.ID(leases) {
			r.grant(id+1, 3600)
		}
		before := r.Status().Applied
		time.Sleep(6 * time.Minute)
		for _, l := range r.View().Leases.All() {
			if l.Remaining == 0 {
				t.Fatalf("lease %d has no checkpoint", l.ID)
			}
		}
		// Some leases become due in one scan, and some in the next.
		if n := r.Status().Applied - before; n < 3 || n > 6 {
			t.Errorf("%d entries", n)
		}
	})
}

func TestRevokesFirstRaisesBacklogLimitForRevocations(t *testing.T) {
	for _, first := range []bool{true, false} {
		h := newTestMember(t)
		h.options.RevokesFirst = first
		r := h.start(t)
		r.grant(7, 100)
		r.grant(8, 100)
		revoke := func(id lease.ID) error {
			_, err := r.Propose(context.Background(), &state.Request{LeaseRevoke: &pb.LeaseRevokeRequest{ID: int64(id)}}, nil)
			return err
		}
		for _, c := range []struct {
			behind uint64
			taken  bool
		}{{2*maxUnapplied + 1, false}, {2 * maxUnapplied, first}, {maxUnapplied, true}} {
			r.commit.Store(r.applied.Load() + c.behind)
			err := revoke(7)
			if c.taken && first && c.behind == maxUnapplied {
				if !errors.Is(err, lease.ErrNotFound) { // An earlier attempt has revoked it.
					t.Errorf("%d behind: %v", c.behind, err)
				}
			} else if (err == nil) != c.taken || err != nil && !errors.Is(err, ErrTooManyRequests) {
				t.Errorf("revokes first %t, %d behind: %v", first, c.behind, err)
			}
			r.commit.Store(r.applied.Load() + c.behind)
			if _, err := r.put("k", "v"); (err == nil) != (c.behind <= maxUnapplied) {
				t.Errorf("%d behind: put: %v", c.behind, err)
			}
		}
		r.close()
	}
}
