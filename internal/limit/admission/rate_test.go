package admission

import (
	"testing"
	"time"
)

func TestRateLimiterAllowsABurstOfOneSecond(t *testing.T) {
	var r RateLimiter
	now := time.Now()
	for _, step := range []struct {
		after time.Duration
		want  int
	}{{0, 10}, {99 * time.Millisecond, 0}, {time.Millisecond, 1}, {time.Hour, 10}} {
		now = now.Add(step.after)
		n := 0
		for ; n < 100; n++ {
			if _, ok := r.Reserve(1, time.Second/10, 0, now); !ok {
				break
			}
		}
		if n != step.want {
			t.Errorf("%d writes after %v, want %d", n, step.after, step.want)
		}
	}
}

func TestRaisingTheRateEndsTheWaitAfterALargeTransaction(t *testing.T) {
	var r RateLimiter
	now := time.Now()
	r.Reserve(60, time.Second/2, 0, now)
	if _, ok := r.Reserve(1, time.Second/2, 5*time.Second, now); ok {
		t.Fatal("60 writes at 2 per second cause no wait")
	}
	if wait, ok := r.Reserve(1, time.Second/30, 5*time.Second, now); !ok || wait < time.Second || wait > 1100*time.Millisecond {
		t.Errorf("at 30 per second, the wait is %v (admitted: %t), want about a second", wait, ok)
	}
}
