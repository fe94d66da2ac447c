package replica

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

func defaultTimeouts(h *testMember) {
	h.options.Heartbeat, h.options.Election = 100*time.Millisecond, time.Second
}

// drop makes the network lose the messages that match.
func (n *testNetwork) drop(matches func(*raftpb.Message) bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.tap = func(m *raftpb.Message) bool { return !matches(m) }
}

// writeDuring puts a key ten times per second for the given time, without waiting for responses.
func writeDuring(period time.Duration, at *runningMember, valueBytes int) {
	var puts sync.WaitGroup
	for range period / (100 * time.Millisecond) {
		puts.Go(func() { at.put("k", strings.Repeat("v", valueBytes)) })
		time.Sleep(100 * time.Millisecond)
	}
	puts.Wait()
}

// A saturated uplink delays commits in the same way. Another leader would do no better.
func TestLeaderWithLaggingCommitsDoesNotResign(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		board, _, members := startCluster(t, 3, defaultTimeouts)
		leader, follower := leaderOf(t, members)
		var delayed sync.WaitGroup
		board.drop(func(m *raftpb.Message) bool {
			if m.GetType() != raftpb.MsgAppResp {
				return false
			}
			late := proto.CloneOf(m)
			delayed.Go(func() {
				time.Sleep(1900 * time.Millisecond)
				leader.Deliver(late)
			})
			return true
		})
		writeDuring(10*time.Second, follower, 1)
		board.drop(func(*raftpb.Message) bool { return false })
		delayed.Wait()
		if status := leader.Status(); !status.Leading() || status.Condition.Resigned != "" {
			t.Errorf("the leader has the status %+v", status)
		}
	})
}

// others returns the members without the given ones.
func others(members []*runningMember, except ...*runningMember) []*runningMember {
	return slices.DeleteFunc(slices.Clone(members), func(m *runningMember) bool { return slices.Contains(except, m) })
}

func TestStalledLeaderResignsOnlyToResponsiveQuorum(t *testing.T) {
	for name, c := range map[string]struct {
		voters, down int
		resigns      bool
	}{
		"three voters":           {voters: 3, resigns: true},
		"three voters, one down": {voters: 3, down: 1},
		"five voters, one down":  {voters: 5, down: 1, resigns: true},
		"five voters, two down":  {voters: 5, down: 2},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				board, _, members := startCluster(t, c.voters, defaultTimeouts)
				leader, _ := leaderOf(t, members)
				leader.mustPut("before", "v")
				term := leader.Status().Term
				synctest.Wait()
				for _, m := range others(members, leader)[:c.down] {
					board.isolate(m.deps.Member, true)
				}
				handovers := 0
				board.drop(func(m *raftpb.Message) bool {
					if m.GetType() == raftpb.MsgTimeoutNow {
						handovers++
						return handovers == 1 // The leader must repeat it.
					}
					return m.GetFrom() == leader.deps.Member && m.GetType() == raftpb.MsgApp
				})
				writeDuring(15*time.Second, leader, 1)
				status := leader.Status()
				if (status.Term != term) != c.resigns || (status.Condition.Resigned == ResignCommitStalled) != c.resigns {
					t.Errorf("the leader of term %d has the status %+v", term, status)
				}
			})
		})
	}
}

func TestLeadershipDoesNotRotateWhenNoLeaderCanCommit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		board, _, members := startCluster(t, 3, defaultTimeouts)
		leader, _ := leaderOf(t, members)
		leader.mustPut("before", "v")
		term := leader.Status().Term
		board.drop(func(m *raftpb.Message) bool { return m.GetType() == raftpb.MsgApp && entryBytes(m.GetEntries()) > 0 })
		writeDuring(time.Minute, leader, 1)
		if elections := leader.Status().Term - term; elections > 2 {
			t.Errorf("there were %d elections", elections)
		}
	})
}

// Two of five voters are down, so the quorum depends on a voter whose snapshot takes a long time.
func TestLeaderStaysWhileQuorumWaitsForSnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var transfers sync.WaitGroup
		defer transfers.Wait()
		board, _, members := startCluster(t, 5, defaultTimeouts, func(h *testMember) {
			h.options.CatchupEntries = 10
			h.options.SnapshotCount = 10
			send := h.sendSnapshot
			h.sendSnapshot = func(m *raftpb.Message, image *store.Copy) {
				transfers.Go(func() {
					time.Sleep(25 * time.Second)
					send(m, image)
				})
			}
		})
		leader, behind := leaderOf(t, members)
		board.isolate(behind.deps.Member, true)
		writeDuring(30*time.Second, leader, 1)
		for _, m := range others(members, leader, behind)[:2] {
			board.connect(m.deps.Member, nil)
			m.close()
		}
		board.isolate(behind.deps.Member, false)
		term := leader.Status().Term
		writeDuring(26*time.Second, leader, 1)
		if status := leader.Status(); status.Term != term {
			t.Fatalf("the leader of term %d has the status %+v", term, status)
		}
		leader.mustPut("after", "v")
		if _, ok := behind.get("k"); !ok {
			t.Error("the snapshot has not arrived")
		}
	})
}

func TestFollowerThatReceivesOnlyHeartbeatsReportsStall(t *testing.T) {
	for _, lost := range []raftpb.MessageType{raftpb.MsgApp, raftpb.MsgAppResp} {
		t.Run(lost.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				board, _, members := startCluster(t, 3, defaultTimeouts)
				leader, follower := leaderOf(t, members)
				follower.mustPut("before", "v")
				synctest.Wait()
				reports := func(m *runningMember) bool { return m.Status().Condition.NotReceiving > 0 }
				id := follower.deps.Member
				board.drop(func(m *raftpb.Message) bool { return m.GetType() == lost && (m.GetTo() == id || m.GetFrom() == id) })
				time.Sleep(time.Minute)
				if reports(follower) {
					t.Error("the follower reports a stall in an idle cluster")
				}

				writeDuring(10*time.Second, leader, 1)
				for _, m := range members {
					if reports(m) != (m == follower) {
						t.Errorf("member %d has the condition %+v", m.deps.Member, m.Status().Condition)
					}
				}
				board.drop(func(m *raftpb.Message) bool { return m.GetTo() == id || m.GetFrom() == id })
				for range 50 {
					time.Sleep(100 * time.Millisecond)
					if !reports(follower) {
						t.Fatal("the symptom cleared when the heartbeats were lost, too")
					}
				}
				board.drop(func(*raftpb.Message) bool { return false })
				testkit.Within(t, time.Second, "the symptom clears", func() bool { return !reports(follower) })
			})
		})
	}
}

// startWithLateLeader starts three members, and keeps the leader's applier busy with a put. Each
// revision takes that applier the given time.
func startWithLateLeader(t *testing.T, delay time.Duration) (leader, follower *runningMember) {
	t.Helper()
	var slow atomic.Uint64
	_, _, members := startCluster(t, 3, defaultTimeouts, func(h *testMember) {
		h.publish = func(*mvcc.View, int64, []*mvcc.Event) {
			if slow.Load() == h.self {
				time.Sleep(delay)
			}
		}
	})
	leader, follower = leaderOf(t, members)
	slow.Store(leader.deps.Member)
	follower.mustPut("k", "v")
	synctest.Wait() // Otherwise the leader could apply the next entry in one batch with the put.
	return leader, follower
}

func TestNewLeaseIsRenewedAtLeaderThatAppliesLate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		leader, follower := startWithLateLeader(t, 2*time.Second)
		follower.grant(7, 60)
		if _, applied := leader.View().Leases.Lease(7); applied {
			t.Fatal("the leader has applied the grant already")
		}
		if ttl := testkit.Value(leader.Renew(t.Context(), 7, lease.Observation{}))(t); ttl != 60 {
			t.Errorf("the TTL is %d", ttl)
		}
	})
}

func TestMembershipChangeWaitsForLeaderThatAppliesLate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, follower := startWithLateLeader(t, 500*time.Millisecond)

		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		for id := member.ID(5); id <= 6; id++ {
			learner := member.Member{ID: id, PeerURLs: []string{fmt.Sprint("http://127.0.0.1:", uint64(id))}, Learner: true}
			testkit.Must(t, follower.Change(ctx, member.Change{Type: raftpb.ConfChangeAddLearnerNode, ID: id, Member: learner}))
			testkit.Must(t, follower.Change(ctx, member.Change{Type: raftpb.ConfChangeRemoveNode, ID: id, Member: member.Member{ID: id}}))
		}
	})
}
