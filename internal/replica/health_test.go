package replica

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/raft/v3"

	"kvd/internal/lease"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memfs"
)

// stallable starts a three-member cluster. A member's WAL hangs in a sync while its flag in stalled
// is set.
func stallable(t *testing.T) (members []*running, stalled []*atomic.Bool) {
	board := &switchboard{lines: map[uint64]*Replica{}}
	for i := range 3 {
		flag := &atomic.Bool{}
		files := memfs.NewMem()
		testkit.Must(t, files.Mkdir("/m", 0o700))
		h := newHome(t)
		h.dir, h.self, h.send, h.wal.Files, h.walPath = t.TempDir(), uint64(i+1), board.send, files, "/m/wal"
		h.options.Election = shortElection
		h.makeDirs(t)
		ids := []uint64{h.self}
		for j := range uint64(3) {
			if j+1 != h.self {
				ids = append(ids, j+1)
			}
		}
		h.createLog(t, ids...)
		files.Fault = func(_ int, op *memfs.Op) error {
			for op.Kind == memfs.Sync && flag.Load() {
				time.Sleep(time.Millisecond) // a hung disk
			}
			return nil
		}
		r := h.start(t)
		board.connect(h.self, r.Replica)
		members, stalled = append(members, r), append(stalled, flag)
	}
	return members, stalled
}

func TestLeaderWithAHangingDiskIsReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		members, stalled := stallable(t)
		leader, _ := leaderOf(t, members)
		leader.mustPut("before", "v")
		var rest []*running
		for i, m := range members {
			if m != leader {
				rest = append(rest, m)
				continue
			}
			stalled[i].Store(true)
			defer stalled[i].Store(false)
		}
		go leader.put("during", "v") // The leader's disk hangs, but another member may commit the put.
		testkit.Eventually(t, "another leads", func() bool { return rest[0].Status().Leading() || rest[1].Status().Leading() })
		rest[0].mustPut("after", "v")
		testkit.Eventually(t, "the old leader follows", func() bool { return !leader.Status().Leading() })
		for i, m := range members {
			if m == leader {
				stalled[i].Store(false)
			}
		}
		testkit.Eventually(t, "it catches up when its disk answers", func() bool { _, ok := leader.get("after"); return ok })
	})
}

// A member that cannot write must not feed the watchdog.
func TestPulseWaitsForAHungWAL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		members, stalled := stallable(t)
		leader, _ := leaderOf(t, members)
		leader.mustPut("before", "v")
		stalled[0].Store(true)
		go leader.put("during", "v")
		testkit.Eventually(t, "the WAL hangs", func() bool { return members[0].Status().Condition.WAL.Hung > 0 })
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if err := members[0].Pulse(ctx); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("pulse: %v", err)
		}
		stalled[0].Store(false)
		testkit.Must(t, members[0].Pulse(t.Context()))
	})
}

// Every tick of a leader on a starved CPU is late, and makes the leader confirm its leadership.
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
func TestLeaderThatStoodStillAsksBeforeItRenews(t *testing.T) {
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
			_, err := leader.Renew(t.Context(), lease.ID(7))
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

func TestLeaderThatStoodStillGoesOnIfItStillLeads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, _, members := startCluster(t, 3)
		leader, _ := leaderOf(t, members)
		leader.grant(7, 100)
		testkit.Must(t, leader.inbox.queueCall(func(l *loop) { l.uncertain = true }))
		if ttl, err := leader.Renew(t.Context(), lease.ID(7)); err != nil || ttl != 100 {
			t.Errorf("renew: %d, %v", ttl, err)
		}
	})
}

// A member that starts while the others are up does not wait a whole election timeout.
func TestElectionClockIsPutForwardAmongOthers(t *testing.T) {
	stands := func(connected int) (after time.Duration) {
		h := newHome(t)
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
func TestStandingStillIsNoHang(t *testing.T) {
	r := newHome(t).open(t)
	defer r.log.Close()
	defer r.store.Close()
	h := r.loop.health
	r.loop.lastToApply = r.applied.Load() + 3
	h.wal.timer.begin()
	h.database.timer.begin()
	h.noticePause()
	if c := h.assess(r.loop.applierProgress()); c != (Condition{}) {
		t.Errorf("at the first tick: %+v", c)
	}
	r.loop.setTime(r.loop.now.Add(time.Hour))
	h.noticePause()
	if c := h.assess(r.loop.applierProgress()); c != (Condition{}) {
		t.Errorf("after the process stood still: %+v", c)
	}
	r.loop.setTime(r.loop.now.Add(time.Hour)) // This time the ticks are punctual.
	if c := h.assess(r.loop.applierProgress()); c.WAL.Hung != time.Hour || c.Database.Hung != time.Hour || c.ApplyStalled != time.Hour {
		t.Errorf("an hour later: %+v", c)
	}
}

func TestTheLogTellsABusyApplierFromASlowDisk(t *testing.T) {
	for cause, stall := range map[string]func(*loop){
		"applying committed entries is taking": func(l *loop) { l.lastToApply = l.r.applied.Load() + 1 },
		"check the device and the kernel log":  func(l *loop) { l.health.wal.timer.begin() },
		"cannot be applied until the database": func(l *loop) {
			l.lastToApply = l.r.applied.Load() + 1
			l.health.database.timer.begin()
		},
	} {
		r := newHome(t).open(t)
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
