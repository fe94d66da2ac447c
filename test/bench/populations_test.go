package main

import (
	"io"
	"testing"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestPopulationWorkloadsMeasureEveryPhase(t *testing.T) {
	t.Parallel()
	kvd := testkit.Value(newSubject(kvdName, oracle.Kvd(t).Path))(t).with("--unsafe-no-fsync")
	for _, w := range populationWorkloads() {
		t.Run(w.name, func(t *testing.T) {
			t.Parallel()
			if w.n = 200; !w.filled {
				w.create = newExpiringLeases(0, time.Second)
			}
			c := benchmark{options: options{duration: 50 * time.Millisecond}, dir: t.TempDir(), log: io.Discard}
			m := testkit.Value(c.runPopulation(t.Context(), kvd, w))(t)
			wantFigures(t, m, arriveTail, stayTail, leaveTail, arriveWall, leaveLag, residentAfter)
		})
	}
}
