package memlimit

import (
	"context"
	"log/slog"
	"runtime"
	"runtime/debug"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/testkit"
)

func TestGCPercentFollowsTheAllocationRate(t *testing.T) {
	for _, c := range []struct {
		live, pace uint64 // MiB
		flat       uint64 // MiB of live that have no pointers
		memory     uint64 // MiB
		slack      uint64 // MiB; the result may be up to a quarter higher
	}{
		{live: 50, pace: 0, slack: 10},   // idle
		{live: 20, pace: 2, slack: 10},   // 150 puts per second
		{live: 50, pace: 8, slack: 28},   // 500 puts per second
		{live: 50, pace: 160, slack: 37}, // 11,000 puts per second: the maximum for a small heap
		{live: 12, pace: 160, slack: 10}, // a small store stays small
		{live: 30, pace: 160, slack: 22},
		{live: 800, flat: 700, pace: 1 << 20, slack: 160},               // ten million keys
		{live: 800, flat: 700, memory: 8000, pace: 1 << 20, slack: 500}, // on a host with enough memory
		{live: 800, flat: 700, memory: 64000, pace: 1 << 20, slack: 600},
		{live: 800, flat: 700, memory: 64000, pace: 0, slack: 100}, // but only during a burst
		{live: 100, pace: 500, slack: 75},                          // three quarters
		{live: 1000, pace: 0, slack: 125},                          // a burst may come
		{live: 1000, pace: 1 << 20, slack: 400},                    // a large heap may take more
	} {
		slack := c.live * uint64(gcPercent(heapState{live: c.live * mib, scanned: (c.live - c.flat) * mib}, c.pace*mib, c.memory*mib)) / 100
		if slack < c.slack*95/100 || slack > c.slack*5/4 {
			t.Errorf("%d MiB live, %d MiB a second: %d MiB of garbage, want %d", c.live, c.pace, slack, c.slack)
		}
	}
	if got := gcPercent(heapState{}, 0, 0); got != maxGCPercent {
		t.Errorf("an empty heap: %d %%", got)
	}
}

func TestAllocationRateDecaysAfterABurst(t *testing.T) {
	h := &HeapController{logger: slog.New(slog.DiscardHandler)}
	s := heapState{live: 50 * mib}
	s.allocated += 160 * mib
	h.tune(s)
	for second := range 60 {
		before := h.allocRate
		if h.tune(s); h.allocRate >= before && before > rateDecayDivisor {
			t.Fatalf("second %d: the pace is %d after %d", second, h.allocRate, before)
		}
		if second == 0 && h.allocRate < 100*mib {
			t.Errorf("a second later the pace is %d", h.allocRate)
		}
	}
	if h.allocRate > mib {
		t.Errorf("a minute later the pace is %d", h.allocRate)
	}
}

// The test checks GOGC before the first tick, when requests may already arrive.
func TestGCPercentIsLowRightAfterLoading(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(100))
	h := &HeapController{adaptive: true}
	h.BeginLoad()
	before := gcPercentAfterLoad(readHeap().held)
	h.EndLoad()
	after := gcPercentAfterLoad(readHeap().held) // the heap may have grown meanwhile
	if got := debug.SetGCPercent(100); got != before && got != after {
		t.Errorf("after loading garbage of %d %% gathers, want %d", got, after)
	}
	for held, want := range map[uint64]int{6 * mib: maxGCPercent, 20 * mib: loadedGCPercent, 300 * mib: loadedGCPercent} {
		if got := gcPercentAfterLoad(held); got != want {
			t.Errorf("of %d MiB garbage of %d %% gathers, want %d", held/mib, got, want)
		}
	}
	h = &HeapController{} // The operator has set GOGC.
	h.BeginLoad()
	h.EndLoad()
	if got := debug.SetGCPercent(100); got != 100 {
		t.Errorf("the operator's pace has become %d %%", got)
	}
}

// Every GC cycle is signaled until the context is canceled.
func TestEachGCCycleIsSignaled(t *testing.T) {
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	collected := make(chan struct{}, 1)
	signalCollections(ctx, collected)
	for range 3 {
		for signalled := false; !signalled; { // a finalizer may need a second collection
			runtime.GC()
			select {
			case <-collected:
				signalled = true
			case <-time.After(time.Millisecond):
			}
		}
	}
}

func TestHugePagesAreSuspendedOnlyWhileTheProcessIsIdle(t *testing.T) {
	disabled := func() int { return testkit.Value(unix.PrctlRetInt(unix.PR_GET_THP_DISABLE, 0, 0, 0, 0))(t) }
	defer unix.Prctl(unix.PR_SET_THP_DISABLE, uintptr(disabled()), 0, 0, 0)
	for _, byOperator := range []int{0, 1} {
		testkit.Must(t, unix.Prctl(unix.PR_SET_THP_DISABLE, uintptr(byOperator), 0, 0, 0))
		h := &HeapController{logger: slog.New(slog.DiscardHandler)}
		for range idleTime / tuneInterval {
			if disabled() != byOperator {
				t.Fatal("huge pages are suspended too early")
			}
			h.tune(heapState{})
		}
		if disabled() != 1 {
			t.Error("an idle process uses huge pages")
		}
		h.tune(heapState{allocated: 2 * idleBytes})
		if got := disabled(); got != byOperator {
			t.Errorf("the setting of a busy process is %d, want %d", got, byOperator)
		}
	}
}
