package replica

import (
	"errors"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// A leader is partitioned, permanently or for a while, and a client renews a lease at any member
// that accepts the renewal. The final leader must honor the renewals of both leaders: no lease
// expires early, and a deposed leader revokes none.
func TestNoLeaseExpiresEarlyWhicheverLeaderRenewedIt(t *testing.T) {
	const ttl = 2 * time.Second
	for seed := range uint64(12) {
		synctest.Test(t, func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 3))
			board, homes, members := startCluster(t, 3)
			leader, _ := leaderOf(t, members)
			leader.grant(7, int64(ttl/time.Second))
			time.Sleep(time.Duration(random.Int64N(int64(300 * time.Millisecond))))
			cut := leader.Status().Member
			board.isolate(cut, true)
			heals := time.Now().Add(time.Duration(random.Int64N(int64(600 * time.Millisecond))))
			var until time.Time // The lease must exist until then.
			for end := time.Now().Add(1500 * time.Millisecond); time.Now().Before(end); time.Sleep(7 * time.Millisecond) {
				if !heals.IsZero() && time.Now().After(heals) {
					board.isolate(cut, false)
					heals = time.Time{}
				}
				m := members[random.IntN(len(members))]
				began := time.Now()
				if got, err := m.Renew(t.Context(), lease.ID(7), lease.Observation{}); err == nil && got > 0 {
					until = began.Add(ttl)
				}
			}
			for ; time.Now().Before(until); time.Sleep(7 * time.Millisecond) {
				for i, m := range members {
					if _, there := m.View().Leases.Lease(7); !there {
						t.Fatalf("seed %d: member %d has lost the lease %v before its time", seed, homes[i].self, time.Until(until))
					}
				}
			}
			testkit.Eventually(t, "the lease expires", func() bool {
				_, there := members[0].View().Leases.Lease(7)
				return !there
			})
			for _, m := range members {
				m.close()
			}
		})
	}
}

// A firewall that rejects connections makes the others elect a new leader at once. The lease is
// renewed at the new leader first, and then at the old one until it stops.
func TestRenewalsByPartitionedLeaderAreHonored(t *testing.T) {
	const ttl = 3 * time.Second
	synctest.Test(t, func(t *testing.T) {
		board, _, members := startCluster(t, 3, defaultTimeouts)
		old, _ := leaderOf(t, members)
		rest := others(members, old)
		old.grant(7, int64(ttl/time.Second))
		testkit.Value(old.Renew(t.Context(), 7, lease.Observation{}))(t)
		synctest.Wait()
		board.isolate(old.deps.Member, true)
		for _, m := range rest {
			m.Refused(member.ID(old.deps.Member))
		}
		renewed := func(r *runningMember) bool { _, err := r.Renew(t.Context(), 7, lease.Observation{}); return err == nil }
		for !renewed(rest[0]) && !renewed(rest[1]) {
			time.Sleep(10 * time.Millisecond)
		}
		var until time.Time
		for began := time.Now(); renewed(old); began = time.Now() {
			until = began.Add(ttl)
			time.Sleep(10 * time.Millisecond)
		}
		if until.IsZero() {
			t.Fatal("the old leader renewed nothing beside the new one, so the test shows nothing")
		}
		time.Sleep(time.Until(until))
		if _, exists := rest[0].View().Leases.Lease(7); !exists {
			t.Error("the lease expired earlier than the old leader promised")
		}
	})
}

// The responses to its heartbeats reach the leader only after a second, long pause.
func TestLeaderPausedTwiceRenewsNoLease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		board, _, members := startCluster(t, 3, defaultTimeouts)
		leader, _ := leaderOf(t, members)
		leader.grant(7, 12)
		var late []*raftpb.Message
		board.drop(func(m *raftpb.Message) bool {
			if m.GetTo() == leader.deps.Member {
				late = append(late, proto.CloneOf(m))
			}
			return m.GetTo() == leader.deps.Member
		})
		leader.pause(450 * time.Millisecond)
		time.Sleep(10 * time.Millisecond)
		board.isolate(leader.deps.Member, true)
		board.drop(func(*raftpb.Message) bool { return false })
		var paused sync.WaitGroup
		paused.Go(func() { leader.pause(6 * time.Second) })
		time.Sleep(time.Second)
		for _, m := range late {
			leader.Deliver(m)
		}
		paused.Wait()
		synctest.Wait()
		if ttl, err := leader.Renew(t.Context(), 7, lease.Observation{}); err == nil {
			t.Errorf("the deposed leader promised %d s", ttl)
		}
	})
}

// Each transfer to a new target restarts raft's check for a quorum.
func TestIsolatedLeaderStopsRenewingDespiteTransfers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		board, _, members := startCluster(t, 3, defaultTimeouts)
		leader, _ := leaderOf(t, members)
		leader.grant(7, 5)
		board.isolate(leader.deps.Member, true)
		for i := range 10 {
			to := others(members, leader)[i%2].deps.Member
			testkit.Must(t, leader.inbox.queueCall(func(l *loop) { l.core.Transfer(to) }))
			time.Sleep(700 * time.Millisecond)
			renewed := testkit.Value(leader.RenewNow(t.Context(), []lease.ID{7}, make([]int64, 1)))(t)
			if renewed > 0 && i > 0 {
				t.Fatalf("it renews after %d ms of isolation", (i+1)*700)
			}
		}
		if !leader.Status().Leading() {
			t.Error("the leader stepped down, so the test shows nothing")
		}
	})
}

// On a congested network, heartbeats are acknowledged steadily but late. Leases must survive, and
// the promise must hold even if another member is elected right after the acknowledged heartbeat.
func TestLateAcknowledgmentsShortenPromisedTTL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		board, _, members := startCluster(t, 3, defaultTimeouts)
		leader, _ := leaderOf(t, members)
		leader.grant(7, 10)
		var delayed sync.WaitGroup
		defer delayed.Wait()
		defer board.drop(func(*raftpb.Message) bool { return false })
		began := time.Now()
		board.drop(func(m *raftpb.Message) bool {
			if m.GetType() != raftpb.MsgHeartbeatResp {
				return false
			}
			late := proto.CloneOf(m)
			delayed.Go(func() {
				time.Sleep(min(time.Since(began)/2, 2500*time.Millisecond))
				leader.Deliver(late)
			})
			return true
		})
		var ttl int64
		for range 30 {
			time.Sleep(time.Second)
			ttl = testkit.Value(leader.Renew(t.Context(), 7, lease.Observation{}))(t)
		}
		if ttl != 8 { // The heartbeat is over 2.5 s old, and the next leader adds at least 1 s.
			t.Errorf("it promised %d s", ttl)
		}
	})
}

func TestDeposedLeaderDoesNotReportSuccessorsLeaseAsMissing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		board, _, members := startCluster(t, 3, defaultTimeouts)
		old, _ := leaderOf(t, members)
		old.grant(1, 100)
		testkit.Value(old.Renew(t.Context(), 1, lease.Observation{}))(t)
		synctest.Wait()
		board.isolate(old.deps.Member, true)
		rest := others(members, old)
		for _, m := range rest {
			m.Refused(member.ID(old.deps.Member))
		}
		time.Sleep(300 * time.Millisecond)
		rest[0].grant(7, 100)
		if _, err := old.Renew(t.Context(), 7, lease.Observation{}); !errors.Is(err, ErrNotLeader) {
			t.Errorf("the renewal returned %v", err)
		}
	})
}

// The caller can then forward the renewal before the lease expires.
func TestRenewalFailsImmediatelyIfLeaderIsReplacedBeforeServing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startStallable(t, 3, defaultTimeouts)
		first, second := leaderOf(t, c.members)
		first.grant(7, 3)
		synctest.Wait()
		c.applier[second.deps.Member].Store(true)
		first.mustPut("blocks the applier", "v")
		testkit.Must(t, first.Transfer(t.Context(), member.ID(second.deps.Member)))
		time.AfterFunc(500*time.Millisecond, func() { second.Transfer(t.Context(), member.ID(first.deps.Member)) })
		began := time.Now()
		if _, err := second.Renew(t.Context(), 7, lease.Observation{}); !errors.Is(err, ErrNotLeader) || time.Since(began) > time.Second {
			t.Errorf("the renewal returned %v after %v", err, time.Since(began))
		}
	})
}

// An unknown lease needs a confirmation that began after the request.
func TestWaitingRenewalStartsAConfirmationAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, _, members := startCluster(t, 3)
		leader, _ := leaderOf(t, members)
		leader.grant(7, 60)
		for range 5 {
			time.Sleep(3 * time.Millisecond)
			began := time.Now()
			if _, err := leader.Renew(t.Context(), 8, lease.Observation{}); !errors.Is(err, lease.ErrNotFound) || time.Since(began) > 0 {
				t.Errorf("got %v after %v, want ErrNotFound without a wait for a tick", err, time.Since(began))
			}
		}
	})
}

func TestRefreshStartsOneConfirmationPerInterval(t *testing.T) {
	c := confirmation{core: electedCores(t).cores[1].core, ids: &IDs{}, election: confirmationsPerElection * time.Second}
	for step, want := range []int{1, 1, 2, 2, 3} {
		c.refresh(time.UnixMilli(int64(500 * step)))
		if len(c.pending) != want {
			t.Errorf("step %d: %d rounds, want %d", step, len(c.pending), want)
		}
	}
}
