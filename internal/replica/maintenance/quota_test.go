package maintenance

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state"
	"kvd/internal/state/member"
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

var defragOptions = Options{DefragFreePercent: 50, DefragFreeBytes: 1000}

// Member 2 receives no requests, and has the smallest quota.
func TestFullIndexRaisesNoSpaceUntilKeysAreCompacted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := newCluster(t, 3), newFakeFiles(t)
		c.setVersion("3.7.0")
		defer run(t, c.newManager(1, Options{}, f.of(1)))()
		defer run(t, c.newManager(2, Options{IndexQuotaBytes: 10_000}, f.of(2)))()
		for i := range 100 {
			c.commit(&state.Request{Put: &pb.PutRequest{Key: fmt.Append(nil, "k", i)}})
		}
		time.Sleep(2 * time.Second)
		wantNoSpace(t, c, 2)
		c.commit(&state.Request{DeleteRange: &pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}})
		time.Sleep(time.Minute)
		wantNoSpace(t, c, 2)
		c.compact(c.members[0].View().Keys.Revision())
		time.Sleep(time.Minute)
		wantNoSpace(t, c)
	})
}
