package replica

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/health"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/testkit"
)

// A blocker blocks the goroutines that pass it for as long as it is set.
type blocker struct{ atomic.Bool }

func (b *blocker) pass() {
	for b.Load() {
		time.Sleep(time.Millisecond)
	}
}

// stallableCluster is a cluster in which each member's WAL and applier can hang.
type stallableCluster struct {
	board        *testNetwork
	members      []*runningMember
	wal, applier [6]blocker        // by member ID
	apart        [6][6]atomic.Bool // see cut
}

func startStallable(t *testing.T, size int, tune ...func(*testMember)) *stallableCluster {
	c := &stallableCluster{}
	c.board, _, c.members = startCluster(t, size, append(tune, func(h *testMember) {
		h.wal.OnFsync = func(time.Duration) { c.wal[h.self].pass() }
		h.publish = func(*mvcc.View, int64, []*mvcc.Event) { c.applier[h.self].pass() }
		h.linked = func(id member.ID, _ time.Time) bool { return !c.apart[h.self][id].Load() }
	})...)
	t.Cleanup(func() {
		for i := range c.wal {
			c.wal[i].Store(false)
			c.applier[i].Store(false)
		}
	})
	return c
}

// cut breaks the links between one member and some others.
func (c *stallableCluster) cut(a *runningMember, rest ...*runningMember) {
	for _, b := range rest {
		c.apart[a.deps.Member][b.deps.Member].Store(true)
		c.apart[b.deps.Member][a.deps.Member].Store(true)
	}
	c.board.drop(func(m *raftpb.Message) bool { return c.apart[m.GetFrom()][m.GetTo()].Load() })
}

func anyLeads(members []*runningMember) func() bool {
	return func() bool {
		return slices.ContainsFunc(members, func(m *runningMember) bool { return m.Status().Leading() })
	}
}

// stallApplier returns once the follower reports that it applies no entries.
func (c *stallableCluster) stallApplier(t *testing.T, leader, follower *runningMember) {
	c.applier[follower.deps.Member].Store(true)
	leader.mustPut("blocks the applier", "v")
	synctest.Wait()
	leader.mustPut("waits", "v")
	testkit.Eventually(t, "the follower stalls", func() bool { return follower.Status().Condition.ApplyStalled > 0 })
}

func TestStalledFollowerStillVotes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startStallable(t, 3, defaultTimeouts)
		leader, stalled := leaderOf(t, c.members)
		healthy := others(c.members, leader, stalled)[0]
		c.stallApplier(t, leader, stalled)
		c.board.isolate(leader.deps.Member, true)
		testkit.Within(t, 2200*time.Millisecond, "the healthy member leads", func() bool { return healthy.Status().Leading() })
		healthy.mustPut("after", "v")
	})
}

// The healthy member cannot win, because it lacks an acknowledged entry.
func TestStalledFollowerWithLongestLogDoesNotBlockCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startStallable(t, 3, defaultTimeouts)
		leader, stalled := leaderOf(t, c.members)
		healthy := others(c.members, leader, stalled)[0]
		c.stallApplier(t, leader, stalled)
		c.board.drop(func(m *raftpb.Message) bool {
			return m.GetFrom() == leader.deps.Member && m.GetTo() == healthy.deps.Member
		})
		leader.mustPut("last", "v")
		c.board.isolate(leader.deps.Member, true)
		testkit.Within(t, 4200*time.Millisecond, "there is a new leader", func() bool { return stalled.Status().Leading() })
		healthy.mustPut("after", "v")
		testkit.Within(t, time.Second, "the healthy member takes over", func() bool { return healthy.Status().Leading() })
		testkit.Must(t, healthy.Barrier(t.Context()))
	})
}

// The leader falls silent after two election timeouts, and the election begins within two more.
func TestHungLeaderIsReplacedBesideAnImpairedFollower(t *testing.T) {
	for _, fault := range []string{"stalled", "stalled, with a reader", "far behind"} {
		t.Run(fault, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := startStallable(t, 3, defaultTimeouts)
				leader, impaired := leaderOf(t, c.members)
				healthy := others(c.members, leader, impaired)[0]
				switch fault {
				case "stalled":
					c.stallApplier(t, leader, impaired)
				case "stalled, with a reader":
					c.stallApplier(t, leader, impaired)
					for i := range 50 {
						defer time.AfterFunc(time.Duration(i)*100*time.Millisecond, func() { impaired.Barrier(t.Context()) }).Stop()
					}
				default:
					c.board.drop(func(m *raftpb.Message) bool {
						return m.GetFrom() == leader.deps.Member && m.GetTo() == impaired.deps.Member && m.GetType() == raftpb.MsgApp
					})
					writeDuring(5*time.Second, leader, 1)
				}
				c.wal[leader.deps.Member].Store(true)
				go healthy.put("during", "v")
				testkit.Within(t, 4200*time.Millisecond, "the healthy member leads", func() bool { return healthy.Status().Leading() })
				healthy.mustPut("after", "v")
			})
		})
	}
}

func TestHungVoterDoesNotPreventAnElection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startStallable(t, 5, defaultTimeouts)
		leader, hung := leaderOf(t, c.members)
		healthy := others(c.members, leader, hung)
		c.wal[hung.deps.Member].Store(true)
		leader.mustPut("hangs", "v")
		c.cut(leader, healthy[1:]...)
		testkit.Within(t, 15*time.Second, "a healthy member leads", anyLeads(healthy))
		healthy[0].mustPut("after", "v")
	})
}

func TestHungLeaderWithABrokenLinkIsReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startStallable(t, 3, defaultTimeouts)
		leader, far := leaderOf(t, c.members)
		c.cut(leader, far)
		c.wal[leader.deps.Member].Store(true)
		go leader.put("hangs", "v")
		testkit.Within(t, 15*time.Second, "another member leads", anyLeads(others(c.members, leader)))
		far.mustPut("after", "v")
		testkit.Eventually(t, "the former leader reports it", func() bool { return leader.Status().Condition.Resigned == ResignHungDisk })
	})
}

func TestStallOfSharedStorageCausesNoElection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startStallable(t, 3, defaultTimeouts)
		leader, _ := leaderOf(t, c.members)
		leader.mustPut("before", "v")
		synctest.Wait()
		for i := range c.wal {
			c.wal[i].Store(true)
			time.AfterFunc(6*time.Second, func() { c.wal[i].Store(false) })
		}
		c.board.drop(func(m *raftpb.Message) bool {
			if m.GetType() == raftpb.MsgPreVote {
				t.Errorf("member %d campaigns", m.GetFrom())
			}
			return false
		})
		leader.mustPut("during", "v")
		writeDuring(5*time.Second, leader, 1)
	})
}

func TestRenewedLeaseSurvivesAStallOfSharedStorage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const stall = 14 * time.Second
		c := startStallable(t, 3, defaultTimeouts)
		leader, _ := leaderOf(t, c.members)
		leader.grant(7, 3)
		leader.grant(8, 2) // Its revocation is the write that hangs.
		synctest.Wait()
		for i := range c.wal {
			c.wal[i].Store(true)
			time.AfterFunc(stall, func() { c.wal[i].Store(false) })
		}
		for end := time.Now().Add(stall + time.Second); time.Now().Before(end); time.Sleep(time.Second) {
			if _, err := leader.Renew(t.Context(), 7, lease.Observation{}); errors.Is(err, lease.ErrNotFound) {
				t.Fatal("the lease expired while its renewal waited")
			}
		}
		if _, exists := leader.View().Leases.Lease(8); exists {
			t.Error("the lease that was not renewed still exists")
		}
	})
}

// renewDuring fails the test unless the leader promptly renews a lease once a second.
func renewDuring(t *testing.T, period time.Duration, leader *runningMember, id lease.ID) {
	t.Helper()
	for began := time.Now(); time.Since(began) < period; time.Sleep(time.Second) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		_, err := leader.Renew(ctx, id, lease.Observation{})
		cancel()
		if err != nil {
			t.Fatalf("the renewal after %s: %v", time.Since(began), err)
		}
	}
}

// A client gives up its session unless it gets responses, even if the lease survives.
func TestRenewalsGetResponsesWhileNoQuorumCanWrite(t *testing.T) {
	for name, k := range map[string]struct {
		size, hungFollowers int
		leaderHangs         bool
	}{
		"all of three": {3, 2, true}, "the followers": {3, 2, false}, "the leader and a follower": {3, 1, true},
		"all of five": {5, 4, true}, "three of five": {5, 2, true}, "one of two": {2, 0, true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := startStallable(t, k.size, defaultTimeouts)
				leader, _ := leaderOf(t, c.members)
				leader.grant(7, 3)
				synctest.Wait()
				term := leader.Status().Term
				c.wal[leader.deps.Member].Store(k.leaderHangs)
				for _, m := range others(c.members, leader)[:k.hungFollowers] {
					c.wal[m.deps.Member].Store(true)
				}
				go leader.put("hangs", "v")
				renewDuring(t, 10*time.Second, leader, 7)
				for i := range c.wal {
					c.wal[i].Store(false)
				}
				renewDuring(t, 3*time.Second, leader, 7)
				if leader.mustPut("after", "v"); leader.Status().Term != term {
					t.Error("the stall has caused an election")
				}
			})
		})
	}
}

func TestHungLeaderIsReplacedOnceAQuorumCanWriteAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startStallable(t, 3, defaultTimeouts)
		leader, follower := leaderOf(t, c.members)
		leader.grant(7, 3)
		synctest.Wait()
		for i := range c.wal {
			c.wal[i].Store(true)
		}
		go leader.put("hangs", "v")
		renewDuring(t, 6*time.Second, leader, 7)
		for _, m := range others(c.members, leader) {
			c.wal[m.deps.Member].Store(false)
		}
		// Split votes can prolong the election by chance, so only its start has a tight limit.
		var campaigns atomic.Bool
		c.board.drop(func(m *raftpb.Message) bool {
			if m.GetType() == raftpb.MsgVote {
				campaigns.Store(true)
			}
			return false
		})
		testkit.Within(t, 4200*time.Millisecond, "another member requests votes", campaigns.Load)
		testkit.Eventually(t, "another member leads", anyLeads(others(c.members, leader)))
		follower.mustPut("after", "v")
	})
}

func TestRepeatedPausesDoNotHideAHungWAL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startStallable(t, 3, defaultTimeouts)
		leader, _ := leaderOf(t, c.members)
		c.wal[leader.deps.Member].Store(true)
		go leader.put("hangs", "v")
		testkit.Within(t, 20*time.Second, "another member leads", func() bool {
			leader.pause(400 * time.Millisecond)
			return anyLeads(others(c.members, leader))()
		})
	})
}

func TestLeaderThatCannotCommitResignsEvenIfAVoterIsCutOff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startStallable(t, 5, defaultTimeouts)
		leader, far := leaderOf(t, c.members)
		leader.mustPut("before", "v")
		synctest.Wait()
		connected := others(c.members, leader, far)
		c.cut(far, connected...)
		c.board.drop(func(m *raftpb.Message) bool {
			return c.apart[m.GetFrom()][m.GetTo()].Load() || m.GetFrom() == leader.deps.Member && m.GetType() == raftpb.MsgApp
		})
		go leader.put("stalls", "v")
		testkit.Within(t, 5*time.Second, "a connected voter leads", anyLeads(connected))
	})
}

func TestStalledLeaderResignsOnlyIfNoVoterIsCutOff(t *testing.T) {
	for _, size := range []int{3, 5} {
		synctest.Test(t, func(t *testing.T) {
			c := startStallable(t, size, defaultTimeouts)
			leader, _ := leaderOf(t, c.members)
			leader.mustPut("before", "v")
			followers := others(c.members, leader)
			c.cut(followers[0], followers[1])
			c.stallApplier(t, followers[0], leader)
			time.Sleep(5 * time.Second)
			if stays := leader.Status().Leading(); stays != (size == 3) {
				t.Errorf("the leader of %d voters stays: %t", size, stays)
			}
			for _, m := range followers {
				m.mustPut("after", "v")
			}
		})
	}
}

func TestMemberThatInstallsASnapshotLeavesTheElectionToOthers(t *testing.T) {
	for _, hasLongestLog := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			var load blocker
			load.Store(true)
			defer load.Store(false)
			c := startStallable(t, 3, defaultTimeouts, func(h *testMember) {
				h.options.CatchupEntries, h.options.SnapshotCount, h.onLoad = 10, 10, load.pass
			})
			leader, _ := leaderOf(t, c.members)
			followers := others(c.members, leader)
			installer, healthy := followers[0], followers[1] // The lowest ID has the first turn in a fast failover.
			installer.mustPut("before", "v")
			c.board.isolate(installer.deps.Member, true)
			writeDuring(30*time.Second, leader, 1)
			c.board.isolate(installer.deps.Member, false)
			testkit.Eventually(t, "the installation begins", installer.installing.Load)
			limit := 500 * time.Millisecond
			if hasLongestLog { // The installer must win, pass its log on, and resign.
				c.cut(leader, healthy)
				limit = 5500 * time.Millisecond
			}
			leader.mustPut("last", "v")
			synctest.Wait()
			c.board.isolate(leader.deps.Member, true)
			for _, m := range followers {
				m.Refused(member.ID(leader.deps.Member))
			}
			testkit.Within(t, limit, "the healthy member leads", func() bool { return healthy.Status().Leading() })
			testkit.Must(t, healthy.Barrier(t.Context()))
		})
	}
}

func TestStoppingMembersDoNotCampaign(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		board, _, members := startCluster(t, 3)
		leader, _ := leaderOf(t, members)
		followers := others(members, leader)
		for _, m := range followers {
			m.StopCampaigning()
		}
		board.isolate(leader.deps.Member, true)
		time.Sleep(20 * shortElection)
		if anyLeads(members)() {
			t.Fatal("a member that is stopping was elected")
		}
		board.isolate(leader.deps.Member, false)
		testkit.Eventually(t, "they still vote", func() bool { return leader.Status().Leading() })
	})
}

// Every change of leader restarts the leases, so they would never expire.
func TestLeadershipDoesNotRotateAmongMembersThatStallInTurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startStallable(t, 3, defaultTimeouts)
		leader, _ := leaderOf(t, c.members)
		term := leader.Status().Term
		for _, m := range c.members {
			c.applier[m.deps.Member].Store(true)
		}
		for step := range 60 { // Each member applies one batch every 10.5 s.
			go c.members[step%3].put("k", "v")
			time.Sleep(500 * time.Millisecond)
			if step%7 == 0 {
				applier := &c.applier[c.members[step%3].deps.Member]
				applier.Store(false)
				time.Sleep(2 * time.Millisecond)
				applier.Store(true)
			}
		}
		if elections := leader.Status().Term - term; elections > 0 {
			t.Errorf("there were %d elections", elections)
		}
	})
}

func TestFastFailoverSkipsAnImpairedMember(t *testing.T) {
	for _, fault := range []string{"hung WAL", "stalled applier"} {
		t.Run(fault, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := startStallable(t, 5, defaultTimeouts)
				leader, _ := leaderOf(t, c.members)
				survivors := others(c.members, leader)
				impaired := survivors[0] // It has the lowest ID, so its turn is first.
				if fault == "hung WAL" {
					c.wal[impaired.deps.Member].Store(true)
					writeDuring(5*time.Second, leader, 1)
				} else {
					c.stallApplier(t, leader, impaired)
				}
				synctest.Wait()
				c.board.drop(func(m *raftpb.Message) bool {
					if m.GetFrom() == impaired.deps.Member && m.GetType() == raftpb.MsgPreVote {
						t.Error("the impaired member campaigns")
					}
					return false
				})
				c.board.isolate(leader.deps.Member, true)
				for _, m := range survivors {
					m.Refused(member.ID(leader.deps.Member))
				}
				testkit.Within(t, 500*time.Millisecond, "the next member leads", func() bool { return survivors[1].Status().Leading() })
			})
		})
	}
}

func TestStalledFollowerDeclinesLeadershipTransfer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startStallable(t, 3, defaultTimeouts)
		leader, stalled := leaderOf(t, c.members)
		c.stallApplier(t, leader, stalled)
		err := leader.Transfer(t.Context(), member.ID(stalled.deps.Member))
		if !errors.Is(err, ErrTimeoutTransfer) || !leader.Status().Leading() {
			t.Errorf("the transfer returned %v, and the leader has the status %+v", err, leader.Status())
		}
	})
}

// The candidate and then the voter must each sync once.
func TestElectionCompletesOnDisksSlowerThanElectionTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var slow atomic.Bool
		defer slow.Store(false)
		board, _, members := startCluster(t, 3, defaultTimeouts, func(h *testMember) {
			h.wal.OnFsync = func(time.Duration) {
				if slow.Load() {
					time.Sleep(2500 * time.Millisecond)
				}
			}
		})
		leader, _ := leaderOf(t, members)
		leader.mustPut("k", "v")
		synctest.Wait()
		slow.Store(true)
		board.isolate(leader.deps.Member, true)
		survivors := others(members, leader)
		for _, m := range survivors {
			m.Refused(member.ID(leader.deps.Member))
		}
		testkit.Within(t, 30*time.Second, "there is a new leader", func() bool {
			return survivors[0].Status().Leading() || survivors[1].Status().Leading()
		})
	})
}

func TestLeaderWithAHangingDiskIsReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startStallable(t, 3)
		leader, _ := leaderOf(t, c.members)
		leader.mustPut("before", "v")
		rest := others(c.members, leader)
		c.wal[leader.deps.Member].Store(true)
		go leader.put("during", "v") // The leader's disk hangs, but another member may commit the put.
		testkit.Eventually(t, "another leads", func() bool { return rest[0].Status().Leading() || rest[1].Status().Leading() })
		rest[0].mustPut("after", "v")
		testkit.Eventually(t, "the old leader follows", func() bool { return !leader.Status().Leading() })
		c.wal[leader.deps.Member].Store(false)
		testkit.Eventually(t, "it catches up when its disk responds", func() bool { _, ok := leader.get("after"); return ok })
	})
}

// Every tick of a leader on a starved CPU is late.
func TestLeasesExpireAtALeaderWhoseTicksAreAllLate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, _, members := startCluster(t, 3)
		leader, _ := leaderOf(t, members)
		leader.grant(7, 1)
		testkit.Within(t, 3*time.Second, "the lease expires", func() bool {
			testkit.Must(t, leader.inbox.queueCall(func(l *loop) { l.health.lastRound = time.Now().Add(-time.Second) }))
			time.Sleep(leader.options.Heartbeat / 4)
			_, exists := leader.View().Leases.Lease(7)
			return !exists
		})
	})
}

// The process is paused for a long time, and another member is the leader when it resumes. It must
// not renew or revoke a lease before it has confirmed its leadership.
func TestPausedLeaderConfirmsLeadershipBeforeRenewing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, _, members := startCluster(t, 3)
		leader, _ := leaderOf(t, members)
		leader.grant(7, 100)
		release, standing := make(chan struct{}), make(chan struct{})
		testkit.Must(t, leader.inbox.queueCall(func(*loop) { close(standing); <-release }))
		<-standing
		var renewed atomic.Bool
		done := make(chan error, 1)
		go func() {
			_, err := leader.Renew(t.Context(), lease.ID(7), lease.Observation{})
			renewed.Store(err == nil)
			done <- err
		}()
		testkit.Eventually(t, "another leads", func() bool {
			for _, m := range members {
				if m != leader && m.Status().Leading() {
					return true
				}
			}
			return false
		})
		close(release)
		if err := <-done; !errors.Is(err, ErrNotLeader) && !errors.Is(err, ErrTimeoutApply) {
			t.Errorf("a deposed leader renewed: %v", err)
		}
	})
}

// pause blocks the member's loop for the given time, as if its process were stopped.
func (r *runningMember) pause(period time.Duration) {
	testkit.Must(r.t, r.inbox.queueCall(func(*loop) { time.Sleep(period) }))
	time.Sleep(period)
}

func TestPausedLeaderResumesRenewalsIfStillLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, _, members := startCluster(t, 3)
		leader, _ := leaderOf(t, members)
		leader.grant(7, 100)
		leader.pause(leader.options.Election * 6 / 10)
		if ttl, err := leader.Renew(t.Context(), lease.ID(7), lease.Observation{}); err != nil || ttl != 100 {
			t.Errorf("renew: %d, %v", ttl, err)
		}
	})
}

// A member that starts while the others are up does not wait a whole election timeout.
func TestFirstElectionTimeoutIsShortenedWhenPeersAreUp(t *testing.T) {
	stands := func(connected int) (after time.Duration) {
		h := newTestMember(t)
		h.dir, h.self, h.options.AdvanceTicks, h.options.Heartbeat, h.options.Election = t.TempDir(), 1, true, 0, 0
		h.makeDirs(t)
		h.createLog(t, 1, 2, 3)
		synctest.Test(t, func(t *testing.T) {
			h.connected = func() int { return connected }
			began := time.Now()
			r := h.start(t)
			for r.Status().State != raft.StatePreCandidate {
				time.Sleep(time.Millisecond)
			}
			after = time.Since(began)
			r.close()
		})
		return after
	}
	if after := stands(2); after > 1200*time.Millisecond {
		t.Errorf("the others are up, and it stands for election after %v only", after)
	}
	if after := stands(1); after < time.Second {
		t.Errorf("two members only, and it stands for election after %v already", after)
	}
}

// Work that is unfinished after the process was paused does not indicate a hang.
func TestProcessPauseIsNotReportedAsHang(t *testing.T) {
	r := newTestMember(t).open(t)
	defer r.log.Close()
	defer r.store.Close()
	h := r.loop.health
	r.loop.lastToApply = r.applied.Load() + 3
	h.wal.timer.begin()
	h.database.timer.begin()
	h.detectPause()
	if c := h.assess(r.loop.applierProgress()); c != (Condition{}) {
		t.Errorf("at the first tick: %+v", c)
	}
	r.loop.setTime(r.loop.now.Add(time.Hour))
	h.detectPause()
	if c := h.assess(r.loop.applierProgress()); c != (Condition{}) {
		t.Errorf("after the process was paused: %+v", c)
	}
	r.loop.setTime(r.loop.now.Add(time.Hour)) // This time the ticks are punctual.
	if c := h.assess(r.loop.applierProgress()); c.WAL.Hung.Round(time.Minute) != time.Hour ||
		c.Database.Hung.Round(time.Minute) != time.Hour || c.ApplyStalled != time.Hour {
		t.Errorf("an hour later: %+v", c)
	}
}

func TestLogsDistinguishBusyApplierFromSlowDisk(t *testing.T) {
	for cause, stall := range map[string]func(*loop){
		"applying committed entries is taking": func(l *loop) { l.lastToApply = l.r.applied.Load() + 1 },
		"check the device and the kernel log":  func(l *loop) { l.health.wal.timer.begin() },
		"cannot be applied until the database": func(l *loop) {
			l.lastToApply = l.r.applied.Load() + 1
			l.health.database.timer.begin()
		},
	} {
		r := newTestMember(t).open(t)
		var log strings.Builder
		h := r.loop.health
		h.logger = slog.New(slog.NewTextHandler(&log, nil))
		stall(r.loop)
		h.tick(r.loop.applierProgress())
		r.loop.setTime(r.loop.now.Add(9 * longElection))
		h.tick(r.loop.applierProgress())
		if !strings.Contains(log.String(), cause) || strings.Count(log.String(), "level=ERROR") != 1 {
			t.Errorf("want %q, the log has %s", cause, &log)
		}
		r.log.Close()
		r.store.Close()
	}
}

func TestOnlyRepeatedPausesMeanCPUStarvation(t *testing.T) {
	for name, c := range map[string]struct {
		count         int
		paused, every time.Duration
		want          bool
	}{
		"throttled":         {20, 380 * time.Millisecond, 400 * time.Millisecond, true},
		"one long pause":    {1, time.Minute, time.Minute, false},
		"occasional pauses": {60, 350 * time.Millisecond, time.Second, false},
	} {
		var p pauseMonitor
		now := time.Now()
		for range c.count {
			now = now.Add(c.every)
			p.record(now, c.paused)
			p.update(now)
		}
		if p.starved != c.want {
			t.Errorf("%s: starved is %v, want %v", name, p.starved, c.want)
		}
		if p.update(now.Add(pauseWindow + time.Second)) {
			t.Errorf("%s: still starved after the pauses have ended", name)
		}
	}
}

func TestElectionsAreFrequentOnlyWhileEnoughAreRecent(t *testing.T) {
	var e electionHistory
	now := time.Now()
	for term := uint64(1); term <= 1+frequentElections; term++ {
		if e.frequent(now) {
			t.Fatalf("frequent before term %d", term)
		}
		e.observe(term, now)
		e.observe(term, now)
	}
	if !e.frequent(now) || e.frequent(now.Add(electionWindow)) {
		t.Errorf("frequent at once: %t, after the window: %t", e.frequent(now), e.frequent(now.Add(electionWindow)))
	}
}

func TestSymptomsDescribeCondition(t *testing.T) {
	slow, hung := DiskCondition{Latency: time.Second, Slow: true}, DiskCondition{Latency: time.Minute, Slow: true, Hung: time.Minute}
	for want, c := range map[string]Condition{
		"[]":                                {WAL: DiskCondition{Latency: time.Second}},
		"[wal-slow database-slow]":          {WAL: slow, Database: slow},
		"[wal-outlier]":                     {WAL: slow, Outlier: true},
		"[wal-hung resigned-hung-disk]":     {WAL: hung, Outlier: true, Resigned: ResignHungDisk},
		"[database-hung apply-stalled]":     {Database: hung, ApplyStalled: time.Minute},
		"[commit-stalled]":                  {CommitStalled: time.Minute},
		"[not-receiving]":                   {NotReceiving: time.Minute},
		"[frequent-elections]":              {FrequentElections: true},
		"[cpu-starved]":                     {Starved: true},
		"[resigned-commit-stalled]":         {Resigned: ResignCommitStalled},
		"[wal-slow resigned-apply-stalled]": {WAL: slow, Resigned: ResignApplyStalled},
	} {
		var kinds []health.Code
		for _, s := range c.Problems() {
			kinds = append(kinds, s.Code)
		}
		if got := fmt.Sprint(kinds); got != want {
			t.Errorf("%+v: %s, want %s", c, got, want)
		}
	}
}

func TestImpairmentIsLoggedOnlyWhenItBeginsAndEnds(t *testing.T) {
	for _, c := range []struct {
		impaired     Condition
		begins, ends string
	}{
		{Condition{WAL: DiskCondition{Hung: 1}}, "not responding", "responding again"},
		{Condition{Database: DiskCondition{Slow: true}}, "is slow", "no longer slow"},
		{Condition{ApplyStalled: 1}, "taking a long time", "has resumed"},
		{Condition{Starved: true}, "is starved", "no longer starved"},
		{Condition{NotReceiving: 1}, "not catching up", ""},
		{Condition{CommitStalled: 1}, "cannot commit", ""},
	} {
		states := []Condition{{}, {}, c.impaired, c.impaired, {}}
		for step, want := range []string{"", c.begins, "", c.ends} {
			var log testkit.Log
			h := healthMonitor{raftState: &raftState{core: &Core{}}, options: &Options{Election: time.Second}, logger: log.Logger()}
			h.logChanges(&states[step], &states[step+1])
			if got := log.String(); (got == "") != (want == "") || !strings.Contains(got, want) {
				t.Errorf("%s, step %d: logged %q, want %q", c.begins, step, got, want)
			}
		}
	}
}

func TestImpairedWALIsAnOutlierOnlyIfPeersAreFaster(t *testing.T) {
	s := &raftState{core: electedCores(t).cores[2].core, now: time.Now()}
	fast := newHealthReport(time.Millisecond)
	for name, c := range map[string]struct {
		latency, writing time.Duration
		leader           healthReport
		want             bool
	}{
		"slow":                 {time.Second, 0, fast, true},
		"hung":                 {time.Millisecond, time.Minute, fast, true},
		"healthy":              {slowWrite, 0, fast, false},
		"leader is slow too":   {time.Second, 0, newHealthReport(time.Second), false},
		"leader is unmeasured": {time.Second, 0, 0, false},
	} {
		e := &environment{options: Options{Heartbeat: 100 * time.Millisecond, Election: time.Second}}
		e.deps.complete()
		h := newHealthMonitor(s, e)
		h.peers.received[1] = receivedReport{report: c.leader, at: s.now}
		h.wal.timer.began = s.now.Add(-c.writing)
		for age := latencyWindow; age >= 0; age -= time.Second {
			h.wal.samples = append(h.wal.samples, diskSample{s.now.Add(-age), c.latency})
		}
		if got := h.assess(applierProgress{idle: true}); got.Outlier != c.want {
			t.Errorf("%s: got %+v", name, got)
		}
	}
}

func TestALeaderRenewsALeaseThatOnlyItsFollowersHaveApplied(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const ttl = 3
		c := startStallable(t, 3, defaultTimeouts)
		leader, follower := leaderOf(t, c.members)
		synctest.Wait()
		c.wal[leader.deps.Member].Store(true)
		follower.grant(7, ttl)
		view := follower.View()
		renew := func(seen lease.Observation) (int64, error) {
			ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
			defer cancel()
			return leader.Renew(ctx, 7, seen)
		}
		for name, seen := range map[string]lease.Observation{
			"no observation":      {},
			"one of a later term": {Term: view.Term + 1, Index: view.Applied, TTL: ttl},
			"an outdated one":     {Term: view.Term, Index: leader.View().Applied, TTL: ttl},
		} {
			if got, err := renew(seen); err == nil {
				t.Errorf("with %s, the leader promises %d s", name, got)
			}
		}
		if got, err := renew(lease.Observation{Term: view.Term, Index: view.Applied, TTL: ttl}); got != ttl || err != nil {
			t.Fatalf("the leader promises %d s: %v", got, err)
		}
		c.wal[leader.deps.Member].Store(false)
		time.Sleep(ttl*time.Second - time.Millisecond)
		if _, exists := follower.View().Leases.Lease(7); !exists {
			t.Error("the lease has ended before its promise")
		}
	})
}
