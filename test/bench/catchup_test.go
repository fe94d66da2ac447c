package main

import (
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestCatchUpReportsGrowthUnlessItTimesOut(t *testing.T) {
	kvd := testkit.Value(newSubject(kvdName, oracle.Kvd(t).Path))(t).with("--unsafe-no-fsync")
	b := benchmark{dir: t.TempDir(), options: options{catchUpWatches: 12, catchUpHistory: 150, eventTimeout: testkit.Timeout}}
	for _, w := range catchUpWorkloads() {
		m := testkit.Value(b.runIsolated(t.Context(), 1, kvd, w))(t)
		wantFigures(t, m, baseSize+catchUpCPU, baseSize+catchUpWall, "watches"+catchUpGrowth, "history"+catchUpGrowth)
	}
	b.options.eventTimeout = 0
	m := testkit.Value(b.runIsolated(t.Context(), 1, kvd, catchUpWorkloads()[0]))(t)
	wantFigures(t, m, "watches"+catchUpUnfinished)
	if growth, ok := m["watches"+catchUpGrowth]; ok {
		t.Errorf("a trial that timed out has a growth of %v", growth)
	}
}
