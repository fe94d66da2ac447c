package replica

import (
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/state/lease"
	"kvd/internal/testkit"
)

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
		testkit.Value(leader.Renew(t.Context(), 7))(t)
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
