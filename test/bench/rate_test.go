package main

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/testkit"
	"kvd/test/bench/harness"
)

func TestHighestRateIsWithinATenthOfTheCapacity(t *testing.T) {
	for _, capacity := range []float64{70, 999, 1000, 5300, 40_000} {
		trials := 0
		got := testkit.Value(highestRate(1000, func(rate float64) (bool, error) {
			trials++
			return rate <= capacity && trials != 1, nil // The first trial meets a stall.
		}))(t)
		if got > capacity || got*1.1 < capacity || trials > 15 {
			t.Errorf("capacity %v: found %v in %d trials", capacity, got, trials)
		}
	}
}

func TestHighestRateIsZeroIfNoRatePasses(t *testing.T) {
	if got := testkit.Value(highestRate(1000, func(float64) (bool, error) { return false, nil }))(t); got != 0 {
		t.Errorf("found %v", got)
	}
}

func TestScheduleCountsTheWaitForAFreeCaller(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		slow := op(func(ctx context.Context) error { return clock.Sleep(ctx, 20*time.Millisecond) })
		load := schedule{perSecond: 100, duration: 10 * time.Second, limit: 50 * time.Millisecond}

		got, met, err := load.run(t.Context(), slices.Repeat([]op{slow}, 3))
		if err != nil || !met || got.ops != 1000 || harness.Percentile(got.latencies, 99) != int64(20*time.Millisecond) {
			t.Errorf("three callers: %d operations, p99 %d ns, met %t, %v", got.ops, harness.Percentile(got.latencies, 99), met, err)
		}
		// One caller falls behind by 10 ms each time. The fourth operation is the first late one,
		// and the eleventh late one ends the load.
		got, met, err = load.run(t.Context(), []op{slow})
		if err != nil || met || got.ops != 14 {
			t.Errorf("one caller: %d operations, met %t, %v", got.ops, met, err)
		}
	})
}
