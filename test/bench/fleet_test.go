package main

import (
	"maps"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestSmallFleetReceivesEveryEvent(t *testing.T) {
	kvd := testkit.Value(newSubject(kvdName, oracle.Kvd(t).Path))(t).with("--bcrypt-cost=4")
	for _, w := range fleetWorkloads() {
		t.Run(w.name, func(t *testing.T) {
			testkit.LongIf(t, w.name != "fleetcrash")
			t.Parallel()
			b := benchmark{dir: t.TempDir(), options: options{fleetClients: 6, fleetHistory: 1000, eventTimeout: testkit.Timeout}}
			m := testkit.Value(b.runFleet(t.Context(), 1, kvd, w))(t)
			wantFigures(t, m, fleetCPU, delayMedian, delayMax)
			if w.requestsProgress {
				wantFigures(t, m, progressReceived)
			}
			if m[missingEvents] > 0 || m[canceledWatches] > 0 {
				t.Errorf("results: %v", m)
			}
		})
	}
}

func TestEventOfAFailedPutDoesNotHideAMissingEvent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p prober
		for _, value := range []string{"delivered", "missing", "failed", "failed but applied"} {
			p.add(value)
		}
		p.acknowledge("delivered")
		p.acknowledge("missing")
		time.Sleep(time.Second)
		p.deliver("delivered")
		p.deliver("failed but applied")
		got := testkit.Value(p.await(t.Context(), 2*time.Second))(t)
		want := metrics{"ops": 4, missingEvents: 1, failedProbes: 2, delayMedian: 1e6, delayMax: 3e6}
		if !maps.Equal(got, want) {
			t.Errorf("results are %v, want %v", got, want)
		}
	})
}

func TestCrashGoalsAllowNoLossAndCompareWithTheRunWithoutHistory(t *testing.T) {
	for want, m := range map[string]metrics{"yes": {delayMax: 15, lostSessions: 0}, "NO": {delayMax: 16, lostSessions: 1}} {
		r := results{Measurements: []measurement{{"fleetcrash", kvdName, 1, m, ""}, {"fleetcrash0", kvdName, 1, metrics{delayMax: 10}, ""}}}
		for _, row := range r.table()[:2] {
			if row[len(row)-1] != want {
				t.Errorf("row %q, want the verdict %s", row, want)
			}
		}
	}
}
