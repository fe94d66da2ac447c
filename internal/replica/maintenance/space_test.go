package maintenance

import (
	"context"
	"errors"
	"slices"
	"sync"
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

// fakeFiles are the databases of a cluster's members.
type fakeFiles struct {
	mu    sync.Mutex
	space map[member.ID]Space
	fills map[member.ID][]Fill // as reported to Filled
	full  error                // the disk's error
	busy  []member.ID          // members that are defragmenting now
	order []member.ID          // members that have defragmented, in order
	takes time.Duration        // how long a defragmentation takes
	fails error
	t     *testing.T
}

func newFakeFiles(t *testing.T) *fakeFiles {
	return &fakeFiles{t: t, space: map[member.ID]Space{}, fills: map[member.ID][]Fill{}, takes: time.Minute}
}

func (f *fakeFiles) set(s Space, of ...member.ID) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, id := range of {
		f.space[id] = s
	}
}

func (f *fakeFiles) defragmented() []member.ID {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.order)
}

// of gives a member its database.
func (f *fakeFiles) of(id member.ID) func(*Dependencies) {
	return func(p *Dependencies) {
		p.Space = func() Space {
			f.mu.Lock()
			defer f.mu.Unlock()
			return f.space[id]
		}
		p.Filled = func(fill Fill, _ Usage) {
			f.mu.Lock()
			defer f.mu.Unlock()
			f.fills[id] = append(f.fills[id], fill)
		}
		p.CheckDiskSpace = func(int64) error { return f.full }
		p.Defragment = func(ctx context.Context) error { return f.defragment(ctx, id) }
	}
}

func (f *fakeFiles) defragment(ctx context.Context, id member.ID) error {
	f.mu.Lock()
	if f.busy = append(f.busy, id); len(f.busy) > 1 {
		f.t.Errorf("%v defragment at once", f.busy)
	}
	f.order = append(f.order, id)
	f.mu.Unlock()
	var err error
	select {
	case <-time.After(f.takes):
		err = f.fails
	case <-ctx.Done():
		err = ctx.Err()
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.busy = slices.DeleteFunc(f.busy, func(b member.ID) bool { return b == id })
	if err == nil {
		s := f.space[id]
		f.space[id] = Space{Used: s.Used, Size: s.Used}
	}
	return err
}

func (c *cluster) raiseNoSpace(id member.ID) {
	c.commit(&state.Request{Alarm: &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: uint64(id), Alarm: pb.AlarmType_NOSPACE}})
}

func (c *cluster) noSpace() (of []member.ID) {
	for _, a := range c.members[0].View().Alarms {
		if a.Type == pb.AlarmType_NOSPACE {
			of = append(of, a.Member)
		}
	}
	return of
}

func wantNoSpace(t *testing.T, c *cluster, want ...member.ID) {
	t.Helper()
	if got := c.noSpace(); !slices.Equal(got, want) {
		t.Errorf("NOSPACE of %v, want %v", got, want)
	}
}

func TestNoSpaceAlarmIsDisarmedWhenSpaceIsFreed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := newCluster(t, 3), newFakeFiles(t)
		c.setVersion("3.7.0")
		f.set(Space{Used: 95}, 1, 2, 3)
		for _, id := range ids(1, 2, 3) {
			defer run(t, c.newManager(id, Options{QuotaBytes: 100}, f.of(id)))()
		}
		c.raiseNoSpace(2)
		c.raiseNoSpace(77) // an unknown member, whose alarm kvd leaves alone
		time.Sleep(time.Minute)
		wantNoSpace(t, c, 2, 77)
		f.set(Space{Used: 10}, 1, 3) // Free space on other members does not disarm member 2's alarm.
		time.Sleep(time.Minute)
		wantNoSpace(t, c, 2, 77)
		f.set(Space{Used: 89}, 2)
		time.Sleep(disarmChecks*time.Second + time.Millisecond)
		synctest.Wait()
		wantNoSpace(t, c, 77)
		time.Sleep(time.Second)
		f.mu.Lock()
		defer f.mu.Unlock()
		if got := f.fills[2]; !slices.Equal(got, []Fill{Exhausted, Low}) && !slices.Equal(got, []Fill{Low, Exhausted, Low}) {
			t.Errorf("member 2 has the fill levels %v", got)
		}
		if got := f.fills[1]; !slices.Equal(got, []Fill{Low, Plenty}) {
			t.Errorf("member 1 has the fill levels %v", got)
		}
	})
}

func TestRecurringNoSpaceAlarmStaysLonger(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := newCluster(t, 1), newFakeFiles(t)
		c.setVersion("3.7.0")
		f.set(Space{Used: 10}, 1)
		u := c.newManager(1, Options{QuotaBytes: 100}, f.of(1))
		defer run(t, u)()
		var stayed []time.Duration
		for range 5 {
			c.raiseNoSpace(1)
			began := time.Now()
			for len(c.noSpace()) > 0 {
				time.Sleep(100 * time.Millisecond)
			}
			stayed = append(stayed, time.Since(began).Round(time.Second))
		}
		for i := 1; i < len(stayed); i++ {
			if stayed[i] < stayed[i-1]*3/2 {
				t.Errorf("alarms stayed for %v", stayed)
			}
		}
		time.Sleep(flapWindow)
		c.raiseNoSpace(1)
		time.Sleep(disarmChecks*time.Second + time.Millisecond)
		wantNoSpace(t, c)
		if n := value(t, u.quotas.disarmed); n != 6 {
			t.Errorf("%v alarms counted", n)
		}
	})
}

func TestManualDisarmKeepsNoSpaceAlarm(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := newCluster(t, 1), newFakeFiles(t)
		f.set(Space{Used: 1}, 1)
		defer run(t, c.newManager(1, Options{QuotaBytes: 100, ManualDisarm: true}, f.of(1)))()
		c.raiseNoSpace(1)
		time.Sleep(10 * time.Minute)
		wantNoSpace(t, c, 1)
	})
}

func TestLeaderDisarmsAlarmOfRemovedMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := newCluster(t, 3), newFakeFiles(t)
		c.setVersion("3.7.0")
		c.raiseNoSpace(3)
		c.change(member.Change{Type: raftpb.ConfChangeRemoveNode, ID: 3})
		for _, id := range ids(1, 2) {
			defer run(t, c.newManager(id, Options{QuotaBytes: 100}, f.of(id)))()
		}
		time.Sleep(2 * time.Second)
		wantNoSpace(t, c)
	})
}

var tidy = Options{DefragFreePercent: 50, DefragFreeBytes: 1000}

func TestMembersDefragmentOneAtATimeAndLeaderLast(t *testing.T) {
	for seed := range 3 {
		synctest.Test(t, func(t *testing.T) {
			c, f := newCluster(t, 5), newFakeFiles(t)
			c.setVersion("3.7.0")
			c.elect(member.ID(seed + 1))
			f.set(Space{Used: 3000, Free: 1000, Size: 4000}, 1, 2, 3, 4, 5) // no defragmentation needed
			for _, id := range ids(1, 2, 3, 4, 5) {
				defer run(t, c.newManager(id, tidy, f.of(id)))()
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
		u := c.newManager(1, tidy, f.of(1))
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
			defer run(t, c.newManager(id, tidy, f.of(id), func(p *Dependencies) { p.Logger = h.Logger() }))()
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
		u := c.newManager(2, tidy, f.of(2))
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
		defer run(t, c.newManager(2, tidy, f.of(2)))()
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
			defer run(t, c.newManager(id, tidy, f.of(id)))()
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
		u := c.newManager(2, tidy, f.of(2), func(p *Dependencies) {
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
		defer run(t, c.newManager(2, tidy, f.of(2), func(p *Dependencies) {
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
		defer run(t, c.newManager(2, tidy, f.of(2)))()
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
