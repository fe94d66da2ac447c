package maintenance

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

func TestMembersDefragmentOneAtATimeAndLeaderLast(t *testing.T) {
	for seed := range 3 {
		synctest.Test(t, func(t *testing.T) {
			c, f := newCluster(t, 5), newFakeFiles(t)
			c.setVersion("3.7.0")
			c.elect(member.ID(seed + 1))
			f.set(Space{Used: 3000, Free: 1000, Size: 4000}, 1, 2, 3, 4, 5) // no defragmentation needed
			for _, id := range ids(1, 2, 3, 4, 5) {
				defer run(t, c.newManager(id, defragOptions, f.of(id)))()
				time.Sleep(7 * time.Second) // The members start at different times.
			}
			time.Sleep(5 * time.Minute)
			f.set(Space{Used: 1000, Free: 3000, Size: 4000}, 1, 2, 3, 4)
			time.Sleep(15 * time.Minute)
			got := f.defragmented()
			if last := member.ID(seed + 1); last != 5 && (len(got) != 4 || got[3] != last) {
				t.Errorf("%v defragmented, and %v leads", got, last)
			}
			slices.Sort(got)
			if !slices.Equal(got, ids(1, 2, 3, 4)) {
				t.Errorf("%v defragmented", got)
			}
			if _, held := c.members[0].View().Leases.Lease(DefragLease); held {
				t.Error("a member still holds the lock")
			}
			time.Sleep(35 * time.Minute)
			if n := len(f.defragmented()); n != 4 {
				t.Errorf("%d defragmentations in the end", n)
			}
		})
	}
}

func TestSingleMemberDefragmentsWithoutLock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := newCluster(t, 1), newFakeFiles(t)
		f.set(Space{Used: 1000, Free: 1000, Size: 2000}, 1)
		before := c.index
		u := c.newManager(1, defragOptions, f.of(1))
		defer run(t, u)()
		time.Sleep(3 * time.Minute)
		if got := f.defragmented(); !slices.Equal(got, ids(1)) {
			t.Errorf("%v defragmented", got)
		}
		if n := value(t, u.defragmenter.results.WithLabelValues(defragDone)); n != 1 {
			t.Errorf("%v counted", n)
		}
		for _, e := range c.log[before:] {
			if e.request.GetLeaseGrant() != nil {
				t.Error("it asked for a lease")
			}
		}
	})
}

func TestDefragmentationNeedsEnoughFreePagesAndDiskSpace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := newCluster(t, 3), newFakeFiles(t)
		c.setVersion("3.7.0")
		f.set(Space{Used: 100, Free: 900, Size: 1000}, 1)       // 90 %, but few bytes
		f.set(Space{Used: 10_000, Free: 9000, Size: 19_000}, 2) // many bytes, but less than half
		f.set(Space{Used: 1000, Free: 9000, Size: 10_000}, 3)
		f.full = errors.New("5 bytes are free, 1000 are needed")
		h := &testkit.Log{}
		for _, id := range ids(1, 2, 3) {
			defer run(t, c.newManager(id, defragOptions, f.of(id), func(p *Dependencies) { p.Logger = h.Logger() }))()
		}
		time.Sleep(10 * time.Minute)
		if got := f.defragmented(); len(got) != 0 {
			t.Errorf("%v defragmented", got)
		}
		if n := h.Count("not enough disk space"); n != 1 {
			t.Errorf("logged %d times that there is not enough disk space", n)
		}
	})
}

func TestDefragmentationTimesOutAndReleasesLock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := newCluster(t, 2), newFakeFiles(t)
		c.setVersion("3.7.0")
		f.takes = 2 * maxDefragTime
		f.set(Space{Used: 1000, Free: 9000, Size: 10_000}, 2)
		u := c.newManager(2, defragOptions, f.of(2))
		defer run(t, u)()
		time.Sleep(2 * time.Minute)
		if _, held := c.members[0].View().Leases.Lease(DefragLease); !held {
			t.Error("the lock was not acquired")
		}
		time.Sleep(maxDefragTime)
		if _, held := c.members[0].View().Leases.Lease(DefragLease); held {
			t.Error("the lock was not released")
		}
		if n := value(t, u.defragmenter.results.WithLabelValues(defragFailed)); n != 1 {
			t.Errorf("%v failed", n)
		}
	})
}

func TestOrphanedDefragLockExpiresAfterAMinute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := newCluster(t, 3), newFakeFiles(t)
		c.setVersion("3.7.0")
		f.set(Space{Used: 1000, Free: 9000, Size: 10_000}, 2)
		c.find(2).deaf = 1
		defer run(t, c.newManager(2, defragOptions, f.of(2)))()
		time.Sleep(61 * time.Second) // until its first check
		if _, held := c.members[0].View().Leases.Lease(DefragLease); !held || len(f.defragmented()) > 0 {
			t.Fatalf("the lock is held: %v; %v defragmented", held, f.defragmented())
		}
		time.Sleep(2 * time.Minute)
		if got := f.defragmented(); !slices.Equal(got, ids(2)) {
			t.Errorf("%v defragmented", got)
		}
	})
}

func TestLongDefragmentationKeepsItsLock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := newCluster(t, 3), newFakeFiles(t)
		c.setVersion("3.7.0")
		f.takes = 10 * lockTTL
		f.set(Space{Used: 1000, Free: 9000, Size: 10_000}, 1, 2, 3)
		for _, id := range ids(1, 2, 3) {
			defer run(t, c.newManager(id, defragOptions, f.of(id)))()
		}
		time.Sleep(45 * time.Minute)
		if got := f.defragmented(); len(got) != 3 { // files checks that no two ran concurrently.
			t.Errorf("%v defragmented", got)
		}
	})
}

func TestDefragmentationStopsIfLockCannotBeRenewed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := newCluster(t, 3), newFakeFiles(t)
		c.setVersion("3.7.0")
		f.takes = 10 * lockTTL
		f.set(Space{Used: 1000, Free: 9000, Size: 10_000}, 2)
		h := &testkit.Log{}
		u := c.newManager(2, defragOptions, f.of(2), func(p *Dependencies) {
			p.Logger = h.Logger()
			p.Renew = func(ctx context.Context, _ lease.ID) error { <-ctx.Done(); return ctx.Err() }
		})
		defer run(t, u)()
		time.Sleep(time.Minute + lockLostAfter + time.Second)
		if n := value(t, u.defragmenter.results.WithLabelValues(defragFailed)); n != 1 || h.Count(errLockLost.Error()) != 1 {
			t.Errorf("%v failed, logged %d times that the lock was lost", n, h.Count(errLockLost.Error()))
		}
	})
}

// A member that has lost the lock must not release the next member's lock, even if its own work
// finishes late, as on a hung disk.
func TestMemberThatLostDefragLockDoesNotReleaseIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := newCluster(t, 3), newFakeFiles(t)
		c.setVersion("3.7.0")
		f.set(Space{Used: 1000, Free: 9000, Size: 10_000}, 2)
		defer run(t, c.newManager(2, defragOptions, f.of(2), func(p *Dependencies) {
			p.Renew = func(ctx context.Context, _ lease.ID) error { <-ctx.Done(); return ctx.Err() }
			p.Defragment = func(ctx context.Context) error { <-ctx.Done(); time.Sleep(30 * time.Second); return ctx.Err() }
		}))()
		time.Sleep(time.Minute + lockTTL + time.Second)
		if _, held := c.members[0].View().Leases.Lease(DefragLease); held {
			t.Fatal("its lock has not expired")
		}
		c.commit(&state.Request{LeaseGrant: &pb.LeaseGrantRequest{ID: int64(DefragLease), TTL: 1800}})
		time.Sleep(time.Minute)
		if _, held := c.members[0].View().Leases.Lease(DefragLease); !held {
			t.Error("it has released another member's lock")
		}
	})
}

// Another member has acquired the lock for half an hour, and does not renew it.
func TestDefragLockWithLongerTTLIsRespected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := newCluster(t, 3), newFakeFiles(t)
		c.setVersion("3.7.0")
		f.set(Space{Used: 1000, Free: 9000, Size: 10_000}, 2)
		defer run(t, c.newManager(2, defragOptions, f.of(2)))()
		c.commit(&state.Request{LeaseGrant: &pb.LeaseGrantRequest{ID: int64(DefragLease), TTL: 1800}})
		time.Sleep(25 * time.Minute)
		if got := f.defragmented(); len(got) > 0 {
			t.Errorf("%v defragmented beside it", got)
		}
		c.revoke(DefragLease)
		time.Sleep(2 * time.Minute)
		if got := f.defragmented(); !slices.Equal(got, ids(2)) {
			t.Errorf("%v defragmented", got)
		}
	})
}

// alwaysCompacting is a member that is always in the middle of a compaction.
type alwaysCompacting struct{ *fakeMember }

func (m alwaysCompacting) View() *state.View {
	v := *m.fakeMember.View()
	v.Swept = v.Keys.Compacted() - 1
	return &v
}

func TestCompactionsPostponeADefragmentationForABoundedTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := newFilledCluster(t, 3), newFakeFiles(t)
		c.compact(3)
		f.set(Space{Used: 1000, Free: 9000, Size: 10_000}, 1)
		defer run(t, c.newManager(1, defragOptions, f.of(1), func(p *Dependencies) { p.Member = alwaysCompacting{c.find(1)} }))()
		time.Sleep(compactionChecks*time.Minute + time.Second)
		if len(f.defragmented()) > 0 {
			t.Error("the defragmentation has not waited for the compaction")
		}
		time.Sleep((leaderChecks + 1) * time.Minute)
		if len(f.defragmented()) != 1 {
			t.Error("the defragmentation is still waiting")
		}
	})
}
