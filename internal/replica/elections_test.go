package replica

import (
	"testing"
	"time"
)

func TestElectionsAreFrequentOnlyWhileEnoughAreRecent(t *testing.T) {
	var e electionHistory
	now := time.Now()
	for term := uint64(1); term <= 1+frequentElections; term++ {
		if e.frequent(now) {
			t.Fatalf("frequent before term %d", term)
		}
		e.observe(term, now)
		e.observe(term, now)
	}
	if !e.frequent(now) || e.frequent(now.Add(electionWindow)) {
		t.Errorf("frequent at once: %t, after the window: %t", e.frequent(now), e.frequent(now.Add(electionWindow)))
	}
}
