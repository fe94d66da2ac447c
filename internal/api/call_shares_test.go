package api

import (
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/rpc"
	"kvd/internal/testkit"
)

func TestACallerTakesAllSlotsUntilAnotherNeedsSome(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newGate(64)
		var greedy, other account
		fill := func(a *account, want int64) {
			t.Helper()
			for g.acquire(rpc.Ordinary, a) {
			}
			if got := a.running.Load(); got != want {
				t.Fatalf("it has %d slots, want %d", got, want)
			}
		}
		release := func(a *account, n int) {
			for range n {
				g.release(rpc.Ordinary, a)
			}
		}
		fill(&greedy, 56)
		fill(&other, 4)
		if !g.acquire(rpc.First, &other) {
			t.Fatal("no slot is left for what goes first")
		}
		g.release(rpc.First, &other)
		release(&greedy, 40)
		fill(&greedy, 28)
		fill(&other, 28)
		release(&other, 27)
		fill(&greedy, 28)
		time.Sleep(sharedFor)
		fill(&greedy, 55)
	})
}

func TestACallerWithAllMemoryOfRangesLeavesSomeToOthers(t *testing.T) {
	b := &rangeBudget{limit: 16 << 20, room: func() int64 { return 8 << 20 }}
	var greedy, other account
	testkit.Must(t, b.reserve(t.Context(), &greedy).add(8<<20))
	if b.reserve(t.Context(), &greedy).add(budgetStep) == nil {
		t.Error("it gets more than there is room for")
	}
	if err := b.reserve(t.Context(), &other).add(1 << 20); err != nil {
		t.Errorf("another caller: %v", err)
	}
}
