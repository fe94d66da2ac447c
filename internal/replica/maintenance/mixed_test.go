package maintenance

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

var (
	runsKvd  = &member.Program{Version: "3.7.5", Kvd: true}
	runsEtcd = &member.Program{Version: "3.7.5"}
)

// thirdMember is the program of member 3, or nil if it is unknown. Member 2 runs kvd.
type thirdMember struct{ atomic.Pointer[member.Program] }

func (m *thirdMember) program(id member.ID) (member.Program, bool) {
	switch p := m.Load(); {
	case id == 2:
		return *runsKvd, true
	case id == 3 && p != nil:
		return *p, true
	}
	return member.Program{}, false
}

// checkpoint grants n leases and writes a checkpoint for each.
func (c *cluster) checkpoint(n int) {
	request := &pb.LeaseCheckpointRequest{}
	for id := int64(1); id <= int64(n); id++ {
		c.commit(&state.Request{LeaseGrant: &pb.LeaseGrantRequest{ID: id, TTL: 3600}})
		request.Checkpoints = append(request.Checkpoints, &pb.LeaseCheckpoint{ID: id, Remaining_TTL: 30})
	}
	c.commit(&state.Request{LeaseCheckpoint: request})
}

func (c *cluster) checkpoints() int { return len(c.find(1).View().Leases.Checkpointed()) }

func TestLeaseCheckpointsAreClearedInMixedCluster(t *testing.T) {
	for _, tc := range []struct {
		name             string
		third            *member.Program
		downgrade        string
		held             bool
		allowed, cleared bool
	}{
		{name: "only kvd", third: runsKvd, allowed: true},
		{name: "a member is unknown"},
		{name: "the version is held", third: runsKvd, held: true},
		{name: "a member runs etcd", third: runsEtcd, cleared: true},
		{name: "a downgrade is enabled", third: runsKvd, downgrade: "3.6.0", cleared: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t, 3)
			c.elect(3) // Member 1 must act even as a follower.
			c.downgrade(tc.downgrade)
			if tc.held {
				c.setVersion("3.5.0")
			}
			var third thirdMember
			third.Store(tc.third)
			if got := Programs(third.program).AllowCheckpoints(c.find(1).View().Members, 1); got != tc.allowed {
				t.Errorf("%s: checkpoints allowed: %t", tc.name, got)
			}
			defer run(t, c.newManager(1, Options{LeaseCheckpoints: true}, func(d *Dependencies) { d.Programs = third.program }))()
			for _, n := range []int{1, clearsPerEntry + 1} { // The second round stands for checkpoints that were in flight.
				c.checkpoint(n)
				time.Sleep(mixedInterval + reactionTime)
				if left := c.checkpoints(); tc.cleared && left != 0 || !tc.cleared && left != n {
					t.Errorf("%s: %d of %d checkpoints are left", tc.name, left, n)
				}
			}
			before := c.find(1).View().Applied
			time.Sleep(time.Minute)
			if n := c.find(1).View().Applied - before; n != 0 {
				t.Errorf("%s: %d entries with nothing to clear", tc.name, n)
			}
		})
	}
}

func TestOnlyALeaderWithoutCheckpointsClearsThoseOfEarlierLeaders(t *testing.T) {
	for _, enabled := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t, 3)
			defer run(t, c.newManager(1, Options{LeaseCheckpoints: enabled}))()
			for range 2 {
				c.elect(3)
				c.checkpoint(1)
				time.Sleep(mixedInterval + reactionTime)
				if c.checkpoints() != 1 {
					t.Errorf("enabled=%t: a follower has cleared its leader's checkpoint", enabled)
				}
				c.elect(1)
				time.Sleep(mixedInterval + reactionTime)
				if kept := c.checkpoints() == 1; kept != enabled {
					t.Errorf("enabled=%t: the leader has kept the checkpoint: %t", enabled, kept)
				}
			}
		})
	}
}

func TestDowngradeClearsCheckpointsBeforeTheVersionFalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 1)
		c.setVersion("3.7.0")
		c.checkpoint(1)
		c.downgrade("3.6.0")
		defer run(t, c.newManager(1, Options{}))()
		time.Sleep(reactionTime)
		if c.version() != "3.6.0" || c.checkpoints() != 0 {
			t.Errorf("version %s with %d checkpoints", c.version(), c.checkpoints())
		}
	})
}

func TestOldEtcdIsLoggedOnceWhileAuthenticationIsEnabled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 3)
		c.elect(3)
		var third thirdMember
		var log testkit.Log
		defer run(t, c.newManager(1, Options{}, func(d *Dependencies) { d.Programs, d.Logger = third.program, log.Logger() }))()
		wantWarnings := func(version string, want int) {
			t.Helper()
			third.Store(&member.Program{Version: version})
			time.Sleep(time.Minute)
			if got := log.Count("data can diverge", "3.5.30, 3.6.11", version); got != want {
				t.Errorf("etcd %s: %d warnings, want %d:\n%s", version, got, want, log.String())
			}
		}
		wantWarnings("3.5.16", 0)
		c.commit(&state.Request{AuthUserAdd: &pb.AuthUserAddRequest{Name: "root", Options: &authpb.UserAddOptions{NoPassword: true}}})
		c.commit(&state.Request{AuthUserGrantRole: &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}})
		c.commit(&state.Request{AuthEnable: &pb.AuthEnableRequest{}})
		wantWarnings("3.5.16", 1)
		wantWarnings("3.6.5", 1)
		wantWarnings("3.6.12", 0)
	})
}
