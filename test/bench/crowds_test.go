package main

import (
	"io"
	"testing"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestCrowdWorkloadsMeasureEveryPhase(t *testing.T) {
	t.Parallel()
	kvd := testkit.Value(newSubject(kvdName, oracle.Kvd(t).Path))(t).with("--unsafe-no-fsync")
	for _, w := range crowdWorks() {
		t.Run(w.name, func(t *testing.T) {
			t.Parallel()
			if w.n = 200; !w.filled {
				w.gather = leasesEnding(0, time.Second)
			}
			c := contest{options: options{duration: 50 * time.Millisecond}, dir: t.TempDir(), log: io.Discard}
			m := testkit.Value(c.crowd(t.Context(), kvd, w))(t)
			wantFigures(t, m, comeTail, stayTail, leaveTail, comeWall, leaveLag, residentAfter)
		})
	}
}
