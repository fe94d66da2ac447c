package replica

import (
	"fmt"
	"sync"
	"testing"
	"time"
)

// Many goroutines submit work, and some of them run the rounds. No tick arrives that could hide a
// missed round.
func TestNoRoundIsMissed(t *testing.T) {
	h := newTestMember(t)
	h.options.Heartbeat, h.options.Election = time.Hour, 5*time.Hour
	r := h.start(t)
	var all sync.WaitGroup
	for i := range 8 {
		all.Go(func() {
			key := fmt.Sprint("k", i)
			for n := range 50 {
				l := newListener()
				if err := r.Start(t.Context(), &Proposal{}, putRequest(key, fmt.Sprint(n)), nil, l); err != nil {
					t.Error(err)
					return
				}
				if _, err := r.Leases(t.Context()); err != nil {
					t.Error(err)
				}
				if a := l.wait(t); a.err != nil {
					t.Error(a.err)
				}
			}
		})
	}
	all.Wait()
}
