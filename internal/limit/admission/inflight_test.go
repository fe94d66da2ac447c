package admission

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/testkit"
)

func TestInflightLimiterRejectsLowPriorityFirst(t *testing.T) {
	l := NewInflightLimiter(16)
	var caller Account
	var entered [NumPriorities]int
	for _, c := range []Priority{PriorityLow, PriorityNormal, PriorityHigh} {
		for l.TryAcquire(c, &caller) {
			entered[c]++
		}
	}
	if want := [NumPriorities]int{PriorityNormal: 10, PriorityHigh: 2, PriorityLow: 4}; entered != want {
		t.Errorf("%v entered, want %v", entered, want)
	}
	for c, n := range entered {
		for range n {
			l.Release(Priority(c), &caller)
		}
	}
	if !l.TryAcquire(PriorityLow, &caller) || l.total.used.Load() != 1 {
		t.Error("those that have left still count")
	}
}

func TestOneCallerMayUseAllSlotsUntilThereIsContention(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := NewInflightLimiter(64)
		var greedy, other Account
		fill := func(a *Account, want int64) {
			t.Helper()
			for l.TryAcquire(PriorityNormal, a) {
			}
			if got := a.running.Load(); got != want {
				t.Fatalf("it has %d slots, want %d", got, want)
			}
		}
		release := func(a *Account, n int) {
			for range n {
				l.Release(PriorityNormal, a)
			}
		}
		fill(&greedy, 56)
		fill(&other, 4)
		if !l.TryAcquire(PriorityHigh, &other) {
			t.Fatal("no slot is left for what goes first")
		}
		l.Release(PriorityHigh, &other)
		release(&greedy, 40)
		fill(&greedy, 28)
		fill(&other, 28)
		release(&other, 27)
		fill(&greedy, 28)
		time.Sleep(ContentionWindow)
		fill(&greedy, 55)
	})
}

func TestAcquireWaitsForASlot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := NewInflightLimiter(1)
		var caller Account
		await := func() error {
			return l.Acquire(t.Context(), PriorityNormal, &caller, time.Now().Add(time.Second), func(context.Context) string { return "client" })
		}
		testkit.Must(t, await())
		results := make(chan error)
		for range l.maxWaiting {
			go func() { results <- await() }()
		}
		synctest.Wait()
		began := time.Now()
		if err := await(); !errors.Is(err, ErrTooManyRequests) || time.Since(began) > 0 {
			t.Errorf("with a full queue: %v after %v", err, time.Since(began))
		}
		l.Release(PriorityNormal, &caller)
		testkit.Must(t, <-results)
		for range l.maxWaiting - 1 {
			if err := <-results; !errors.Is(err, ErrTooManyRequests) || time.Since(began) != time.Second {
				t.Errorf("without a free slot: %v after %v", err, time.Since(began))
			}
		}
	})
}
