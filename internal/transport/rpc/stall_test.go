package rpc

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// A client that does not read is detected within the time limit plus a quarter. No other client is
// reported.
func TestStallDetectorReportsOnlyClientsThatDoNotRead(t *testing.T) {
	const limit = time.Minute
	for _, c := range []struct {
		what  string
		takes time.Duration // for each message
		found bool
	}{
		{"a client that takes all at once", 0, false},
		{"one that takes nearly all the time it has", limit - time.Second, false},
		{"one that takes too long", limit + limit/checksPerLimit + time.Second, true},
	} {
		synctest.Test(t, func(t *testing.T) {
			var one StallDetector
			stop := make(chan struct{})
			var sending sync.WaitGroup
			defer sending.Wait()
			defer close(stop)
			began := time.Now()
			sending.Go(func() {
				for {
					one.Begin()
					select {
					case <-time.After(c.takes):
					case <-stop:
						return
					}
					one.End()
					time.Sleep(time.Second) // until the next message
				}
			})
			look := one.Ticker(limit)
			defer look.Stop()
			found := false
			for !found && time.Since(began) < 10*limit {
				<-look.C
				found = one.Stalled()
			}
			if took := time.Since(began); found != c.found || found && (took < limit || took > limit+limit/checksPerLimit) {
				t.Errorf("%s: found is %v, after %v", c.what, found, took)
			}
		})
	}
}
