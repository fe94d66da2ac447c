package parallel

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func TestItemsRunConcurrentlyAndKeepTheirOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		odd := Filter([]int{5, 4, 3, 2, 1}, func(n int) bool {
			time.Sleep(time.Duration(n) * time.Second)
			return n%2 == 1
		})
		if took := time.Since(began); !slices.Equal(odd, []int{5, 3, 1}) || took != 5*time.Second {
			t.Errorf("got %v after %v", odd, took)
		}
	})
}

func TestStopCancelsAndWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hasEnded := false
		stop := Start(t.Context(), func(ctx context.Context) {
			<-ctx.Done()
			time.Sleep(time.Second)
			hasEnded = true
		})
		stop()
		if !hasEnded {
			t.Error("stop returned before the function")
		}
	})
}
