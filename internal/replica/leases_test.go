package replica

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

func (r *runningMember) grant(id lease.ID, ttl int64) {
	r.t.Helper()
	_, err := r.Propose(context.Background(), &state.Request{LeaseGrant: &pb.LeaseGrantRequest{ID: int64(id), TTL: ttl}}, nil)
	testkit.Must(r.t, err)
}

func (r *runningMember) putWith(key string, id lease.ID) {
	r.t.Helper()
	request := &state.Request{Put: &pb.PutRequest{Key: []byte(key), Value: []byte("v"), Lease: int64(id)}}
	_, err := r.Propose(context.Background(), request, nil)
	testkit.Must(r.t, err)
}

// inFakeTime runs f with a started replica in a synctest bubble.
func inFakeTime(t *testing.T, h *testMember, f func(t *testing.T, r *runningMember)) {
	if h.options.Election == longElection {
		h.options.Election = shortElection
	}
	h.wal.NoSync, h.store.NoSync = true, true // Syncs take no simulated time, but much real time.
	synctest.Test(t, func(t *testing.T) {
		r := h.start(t)
		testkit.Must(t, r.Barrier(t.Context()))
		f(t, r)
		r.close()
	})
}

func TestLeaseExpiryDeletesKeys(t *testing.T) {
	h := newTestMember(t)
	inFakeTime(t, h, func(t *testing.T, r *runningMember) {
		begin := time.Now()
		r.grant(7, 10)
		r.putWith("a", 7)
		r.mustPut("b", "v")
		for {
			if _, ok := r.get("a"); !ok {
				break
			}
			time.Sleep(10 * time.Millisecond)
		}
		if took := time.Since(begin); took < 10*time.Second || took > 10*time.Second+700*time.Millisecond {
			t.Errorf("the key went after %v, want 10 s and the scan", took)
		}
		if _, ok := r.get("b"); !ok {
			t.Error("a key without lease went with it")
		}
		if _, err := r.Renew(t.Context(), 7, lease.Observation{}); !errors.Is(err, lease.ErrNotFound) {
			t.Errorf("renew: %v", err)
		}
	})
}

func TestRenewalExtendsLease(t *testing.T) {
	h := newTestMember(t)
	inFakeTime(t, h, func(t *testing.T, r *runningMember) {
		r.grant(7, 10)
		r.putWith("a", 7)
		for range 5 {
			time.Sleep(9 * time.Second)
			left := testkit.Value(r.Remaining(t.Context(), 7))(t)
			if left <= 0 || left > 2*time.Second {
				t.Errorf("%v left, want about 1 s", left)
			}
			ttl := testkit.Value(r.Renew(t.Context(), 7, lease.Observation{}))(t)
			if ttl != 10 {
				t.Errorf("TTL %d", ttl)
			}
		}
		if _, ok := r.get("a"); !ok {
			t.Error("gone, though it was renewed")
		}
	})
}

func TestRenewalOfExpiredLeaseWaitsForRevocation(t *testing.T) {
	h := newTestMember(t)
	inFakeTime(t, h, func(t *testing.T, r *runningMember) {
		// The lease must have just expired without having been scanned. The renewal therefore has
		// to fall between two ticks, so grant leases until one does.
		for id := lease.ID(7); ; id++ {
			if id == 27 {
				t.Fatal("the scan came first each time")
			}
			r.grant(id, 10)
			r.putWith("a", id)
			left := testkit.Value(r.Remaining(t.Context(), id))(t)
			time.Sleep(left + time.Millisecond)
			if _, ok := r.get("a"); !ok {
				time.Sleep(130 * time.Millisecond)
				continue
			}
			if _, err := r.Renew(t.Context(), id, lease.Observation{}); !errors.Is(err, lease.ErrNotFound) {
				t.Errorf("renew: %v", err)
			}
			if _, ok := r.get("a"); ok {
				t.Error("completed before the revoke was applied")
			}
			return
		}
	})
}

func TestRestartResetsLeaseDeadlines(t *testing.T) {
	h := newTestMember(t)
	h.options.Election = time.Second
	inFakeTime(t, h, func(t *testing.T, r *runningMember) {
		r.grant(7, 10)
		time.Sleep(9 * time.Second)
		r.close()
		testkit.Must(t, r.err)
		r = h.start(t)
		testkit.Must(t, r.Barrier(t.Context()))
		left := testkit.Value(r.Remaining(t.Context(), 7))(t)
		if left < 10*time.Second || left > 11*time.Second {
			t.Errorf("%v left, want the TTL and an election timeout", left)
		}
		r.close()
	})
}

func TestLeasesAreListedInExpiryOrder(t *testing.T) {
	inFakeTime(t, newTestMember(t), func(t *testing.T, r *runningMember) {
		for id, ttl := range []int64{1: 30, 2: 10, 3: 20, 4: 10} {
			if id > 0 {
				r.grant(lease.ID(id), ttl)
			}
		}
		time.Sleep(5 * time.Second)
		_, err := r.Renew(t.Context(), 2, lease.Observation{})
		testkit.Must(t, err)
		ids := testkit.Value(r.Leases(t.Context()))(t)
		if !slices.Equal(ids, []lease.ID{4, 2, 3, 1}) {
			t.Errorf("listed are %v", ids)
		}
	})
}

// The test takes the path that a new leader uses if it has many leases.
func TestNewLeaderKeepsRunningWhileItBuildsDeadlines(t *testing.T) {
	inFakeTime(t, newTestMember(t), func(t *testing.T, r *runningMember) {
		r.grant(7, 10)
		r.grant(8, 600)
		var ttl int64
		_, err := callLoop(t.Context(), r.Replica, func(l *loop, answer reply[struct{}]) {
			rn := l.leases
			rn.maxInline = 0
			rn.promote()
			if _, ok := rn.tryRenew(7); ok {
				t.Error("a lease is renewed that has no deadline yet")
			}
			rn.renew(7, lease.Observation{}, func(renewed int64, err error) {
				ttl = renewed
				answer(struct{}{}, err)
			})
			rn.leasesChanged([]state.LeaseChange{{Lease: lease.Lease{ID: 8}, Ended: true}, {Lease: lease.Lease{ID: 9, TTL: 10}}})
		})
		testkit.Must(t, err)
		known, err := callLoop(t.Context(), r.Replica, func(l *loop, answer reply[[3]bool]) {
			var known [3]bool
			for i := range known {
				_, known[i] = l.leases.deadlines.Deadline(lease.ID(7 + i))
			}
			answer(known, nil)
		})
		testkit.Must(t, err)
		if want := [3]bool{true, false, true}; ttl != 10 || known != want {
			t.Errorf("renewed for %d s; of 7, 8 and 9 have deadlines: %v, want %v", ttl, known, want)
		}
		time.Sleep(20 * time.Second)
		if _, there := r.View().Leases.Lease(7); there {
			t.Error("the lease does not expire")
		}
	})
}

func TestManyLeasesExpireAtBoundedRate(t *testing.T) {
	h := newTestMember(t)
	inFakeTime(t, h, func(t *testing.T, r *runningMember) {
		const leases = 2200
		for id := range lease.ID(leases) {
			r.grant(id+1, 10)
		}
		time.Sleep(10*time.Second - 100*time.Millisecond)
		last, began := leases, time.Now()
		for last > 0 {
			time.Sleep(backlogInterval)
			synctest.Wait()
			now := r.View().Leases.Len()
			if last-now > expiryBatch {
				t.Errorf("%d leases expired within %v, want %d at most", last-now, backlogInterval, expiryBatch)
			}
			last = now
		}
		if took := time.Since(began); took > 3*expiryInterval {
			t.Errorf("they took %v to expire: a backlog must not wait for the next interval", took)
		}
	})
}

func TestUnknownLeaseIsNotFound(t *testing.T) {
	r := newTestMember(t).start(t)
	testkit.Must(t, r.Barrier(t.Context()))
	if _, err := r.Renew(t.Context(), 99, lease.Observation{}); !errors.Is(err, lease.ErrNotFound) {
		t.Errorf("renew: %v", err)
	}
	if _, err := r.Remaining(t.Context(), 99); !errors.Is(err, lease.ErrNotFound) {
		t.Errorf("remaining: %v", err)
	}
}

// A CORRUPT alarm also rejects lease revocations. The lease must still be revoked once the alarm is
// disarmed.
func TestExpiredLeaseIsRevokedAfterAlarmIsDisarmed(t *testing.T) {
	inFakeTime(t, newTestMember(t), func(t *testing.T, r *runningMember) {
		alarm := func(action pb.AlarmRequest_AlarmAction) {
			_, err := r.Propose(t.Context(), &state.Request{Alarm: &pb.AlarmRequest{Action: action, MemberID: self, Alarm: pb.AlarmType_CORRUPT}}, nil)
			testkit.Must(t, err)
		}
		r.grant(7, 10)
		r.putWith("a", 7)
		alarm(pb.AlarmRequest_ACTIVATE)
		time.Sleep(20 * time.Second)
		if _, ok := r.get("a"); !ok {
			t.Fatal("the alarm has not kept it; the test is about one that does")
		}
		alarm(pb.AlarmRequest_DEACTIVATE)
		time.Sleep(20 * time.Second)
		if _, ok := r.get("a"); ok {
			t.Error("the key is there, 30 s after its lease was over")
		}
	})
}

// The revocation is proposed without a user, and authentication is enabled before it is applied.
func TestExpiredLeaseIsRevokedAfterAuthIsEnabled(t *testing.T) {
	inFakeTime(t, newTestMember(t), func(t *testing.T, r *runningMember) {
		for _, request := range []*state.Request{
			{AuthUserAdd: &pb.AuthUserAddRequest{Name: "root", Options: &authpb.UserAddOptions{NoPassword: true}}},
			{AuthRoleAdd: &pb.AuthRoleAddRequest{Name: "root"}},
			{AuthUserGrantRole: &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}},
		} {
			_, err := r.Propose(t.Context(), request, nil)
			testkit.Must(t, err)
		}
		r.grant(7, 10)
		r.putWith("a", 7)
		testkit.Must(t, r.inbox.queueCall(func(l *loop) { l.leases.nextScan = l.now.Add(11 * time.Second) }))
		time.Sleep(10*time.Second + 50*time.Millisecond)
		testkit.Must(t, r.inbox.queueCall(func(l *loop) { // Both entries are appended in this round.
			l.leases.revoke()
			l.ownProposals.send(&state.Request{AuthEnable: &pb.AuthEnableRequest{}}, func(err error) {
				if err != nil {
					t.Errorf("enable: %v", err)
				}
			})
		}))
		time.Sleep(20 * time.Second)
		if !r.View().Users.Enabled() {
			t.Error("users are not checked")
		}
		if _, ok := r.get("a"); ok {
			t.Error("the key is there, 20 s after its lease was over")
		}
	})
}

// A client revokes a lease while the leader's own revocation is still queued. The client may
// immediately grant the same ID again.
func TestQueuedRevocationOfRevokedLeaseIsDropped(t *testing.T) {
	r := newTestMember(t).start(t)
	testkit.Must(t, r.Barrier(t.Context()))
	r.grant(7, 600)
	queued, err := callLoop(t.Context(), r.Replica, func(l *loop, answer reply[int]) {
		l.leases.deadlines.Set(7, l.now)
		l.leases.revoke()
		answer(len(l.leases.revokes), nil)
		l.leases.leasesChanged([]state.LeaseChange{{Lease: lease.Lease{ID: 7}, Ended: true}})
		if taken := l.leases.takeRevokes(); len(taken) > 0 {
			t.Errorf("%d revocations are proposed", len(taken))
		}
	})
	testkit.Must(t, err)
	if queued != 1 {
		t.Errorf("%d revocations waited", queued)
	}
	testkit.Must(t, r.Barrier(t.Context()))
}

// An alarm prevents the revocation of an expired lease, and clients keep trying to renew it.
func TestRenewalsTimeOutWhileAlarmBlocksRevocation(t *testing.T) {
	inFakeTime(t, newTestMember(t), func(t *testing.T, r *runningMember) {
		r.grant(7, 10)
		_, err := r.Propose(t.Context(), &state.Request{Alarm: &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: self, Alarm: pb.AlarmType_CORRUPT}}, nil)
		testkit.Must(t, err)
		time.Sleep(20 * time.Second)
		for range 100 {
			ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
			if _, err := r.Renew(ctx, 7, lease.Observation{}); !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("renewed, or rejected: %v", err)
			}
			cancel()
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if _, err := r.Renew(ctx, 7, lease.Observation{}); !errors.Is(err, ErrTimeout) {
			t.Errorf("a waiting renewal returned %v", err)
		}
		kept := testkit.Value(callLoop(t.Context(), r.Replica, func(l *loop, answer reply[int]) { answer(len(l.leases.awaitingRevoke), nil) }))(t)
		if kept > 0 {
			t.Error("abandoned renewals are kept")
		}
	})
}

// A removed leader keeps renewing leases for a while, although the last voter already leads.
func TestRenewalsByRemovedLeaderAreHonored(t *testing.T) {
	const ttl = 3 * time.Second
	synctest.Test(t, func(t *testing.T) {
		board, _, members := startCluster(t, 2, func(h *testMember) {
			h.options.FlushBytes, h.options.PendingBytes = 1, 1
			h.options.Election, h.options.Heartbeat = time.Second, 100*time.Millisecond
		})
		old, last := leaderOf(t, members)
		id := member.ID(old.deps.Member)
		old.grant(7, int64(ttl/time.Second))
		testkit.Value(old.Renew(t.Context(), 7, lease.Observation{}))(t)
		testkit.Must(t, old.Flush(t.Context()))
		disk := blockFlusher(old)
		old.mustPut("fills the flusher", "v")
		go func() {
			_ = old.Change(t.Context(), member.Change{Type: raftpb.ConfChangeRemoveNode, ID: id, Member: member.Member{ID: id}})
		}()
		testkit.Eventually(t, "the last one knows of the removal", func() bool { return last.View().Members.Removed(id) })
		board.isolate(uint64(id), true) // Members do not talk to a removed member.
		testkit.Eventually(t, "the last one leads", func() bool { return last.Status().Leading() })
		var until time.Time
		for {
			began := time.Now()
			if _, err := old.Renew(t.Context(), 7, lease.Observation{}); err != nil {
				break
			}
			until = began.Add(ttl)
			time.Sleep(10 * time.Millisecond)
		}
		time.Sleep(time.Until(until))
		if _, there := last.View().Leases.Lease(7); !there || until.IsZero() {
			t.Errorf("the lease expired before the time that it was renewed for, up to %v", until)
		}
		close(disk)
		for _, m := range members {
			m.close()
		}
	})
}

// A call to the loop's goroutine allocates, so zero allocations show that none was made.
func TestRenewNowWakesNoGoroutine(t *testing.T) {
	inFakeTime(t, newTestMember(t), func(t *testing.T, r *runningMember) {
		r.grant(7, 10)
		r.putWith("a", 7)
		ids, ttls := []lease.ID{7, 8, 7}, make([]int64, 3)
		for range 3 {
			time.Sleep(9 * time.Second)
			synctest.Wait()
			if allocs := testing.AllocsPerRun(100, func() {
				if n, err := r.RenewNow(t.Context(), ids, ttls); n != 1 || err != nil || ttls[0] != 10 {
					t.Fatalf("%d renewed, for %v: %v", n, ttls, err)
				}
			}); allocs > 0 {
				t.Errorf("a renewal allocates %v times", allocs)
			}
		}
		if _, ok := r.get("a"); !ok {
			t.Error("gone, though it was renewed")
		}
	})
}

func TestRenewNowRenewsNothingAfterAPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, _, members := startCluster(t, 3)
		leader, _ := leaderOf(t, members)
		leader.grant(7, 100)
		testkit.Value(leader.Renew(t.Context(), 7, lease.Observation{}))(t)
		synctest.Wait()
		rounds := leader.inbox.rounds
		testkit.Eventually(t, "the loop is free", rounds.tryAcquire)
		time.Sleep(time.Minute)        // No round runs meanwhile.
		rounds.state.Store(roundsFree) // Unlike release, this does not wake the loop.
		n, err := leader.RenewNow(t.Context(), []lease.ID{7}, make([]int64, 1))
		leader.wakeLoop()
		if n != 0 || err != nil {
			t.Errorf("%d renewed before the others were asked: %v", n, err)
		}
	})
}

func TestRenewalOfAnExpiredLeaseGetsOneReply(t *testing.T) {
	inFakeTime(t, newTestMember(t), func(t *testing.T, r *runningMember) {
		r.grant(7, 10)
		replies := make(chan error, 10)
		testkit.Value(callLoop(t.Context(), r.Replica, func(l *loop, done reply[bool]) {
			l.leases.awaitingRevoke[7] = []waitingCall[int64]{{func(_ int64, err error) { replies <- err }, l.now.Add(20 * time.Second)}}
			done(true, nil)
		}))(t)
		time.Sleep(30 * time.Second)
		if n := len(replies); n != 1 || !errors.Is(<-replies, lease.ErrNotFound) {
			t.Errorf("got %d replies, want only ErrNotFound", n)
		}
	})
}

func TestOnlyAServingLeaderProposesQueuedRevocations(t *testing.T) {
	cores := electedCores(t).cores
	inFakeTime(t, newTestMember(t), func(t *testing.T, r *runningMember) {
		r.grant(7, 600)
		for name, c := range map[string]struct {
			raft raftState
			want int
		}{
			"serving":         {raftState{core: cores[1].core, servingTerm: 1}, 1},
			"not yet serving": {raftState{core: cores[1].core}, 0},
			"just deposed":    {raftState{core: cores[2].core, servingTerm: 1}, 0},
		} {
			tracker := leaseTracker{raftState: &c.raft, member: r.loop.leases.member, revokes: []revocation{{id: 7}}}
			tracker.deadlines.Set(7, time.Now())
			if got := tracker.takeRevokes(); len(got) != c.want || len(tracker.revokes) > 0 {
				t.Errorf("%s: took %v and left %v", name, got, tracker.revokes)
			}
		}
	})
}

func TestDeadlinesAreUsedOnlyWhenTheirBuildIsDone(t *testing.T) {
	build := &deadlineBuild{}
	build.deadlines.Set(7, time.Now())
	tracker := leaseTracker{raftState: &raftState{servingTerm: 1}, building: build}
	for _, done := range []bool{false, true} {
		build.done.Store(done)
		tracker.takeDeadlines()
		if _, tracked := tracker.deadlines.Deadline(7); tracked != done || tracker.ready() != done {
			t.Errorf("done is %t, but tracked is %t and ready is %t", done, tracked, tracker.ready())
		}
	}
}
