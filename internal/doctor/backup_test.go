package doctor

import (
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"kvd/internal/health"
)

func TestBackupDescriptionReflectsItsAge(t *testing.T) {
	now := time.Unix(1_800_000_000, 0)
	registry := prometheus.NewRegistry()
	last := prometheus.NewGaugeVec(prometheus.GaugeOpts{Name: "kvd_backup_last_timestamp_seconds", Help: "{target=\"x\"} 1"}, []string{"target"})
	proven := prometheus.NewGaugeVec(prometheus.GaugeOpts{Name: "kvd_backup_proven_timestamp_seconds", Help: "x"}, []string{"target"})
	broken := prometheus.NewGaugeVec(prometheus.GaugeOpts{Name: "kvd_backup_broken", Help: "x"}, []string{"target"})
	registry.MustRegister(last, proven, broken)
	for target, state := range map[string]struct{ proven, broken float64 }{
		"e:never": {}, "e:postponed": {}, "f:fresh": {float64(now.Add(-3 * time.Hour).Unix()), 0},
		"g:broken": {float64(now.Add(-3 * time.Hour).Unix()), 1}, "h:old": {float64(now.Add(-72 * time.Hour).Unix()), 0},
	} {
		last.WithLabelValues(target).Set(float64(now.Unix() - 3))
		proven.WithLabelValues(target).Set(state.proven)
		broken.WithLabelValues(target).Set(state.broken)
	}
	last.WithLabelValues("file:///a").Set(float64(now.Unix() - 3))
	last.WithLabelValues(`file:///b "quoted"} 7`).Set(float64(now.Add(-2 * time.Hour).Unix()))
	last.WithLabelValues("s3://c/d").Set(0)
	fault := prometheus.NewGaugeVec(prometheus.GaugeOpts{Name: "kvd_backup_fault", Help: "x"}, []string{"target", "kind"})
	registry.MustRegister(fault)
	fault.WithLabelValues("file:///a", "gap").Set(0)
	fault.WithLabelValues("t:wiped", "wiped").Set(1)
	failures := prometheus.NewCounterVec(prometheus.CounterOpts{Name: "kvd_backup_failures_total", Help: "x"}, []string{"target"})
	registry.MustRegister(failures)
	failures.WithLabelValues("e:postponed").Inc()
	snapshots := prometheus.NewGaugeVec(prometheus.GaugeOpts{Name: "kvd_backup_snapshot_consecutive_failures", Help: "x"}, []string{"target"})
	registry.MustRegister(snapshots)
	snapshots.WithLabelValues("f:fresh").Set(2)
	snapshots.WithLabelValues("u:full").Set(3)
	last.WithLabelValues("u:full").Set(float64(now.Unix() - 3))
	page := httptest.NewRecorder()
	promhttp.HandlerFor(registry, promhttp.HandlerOpts{}).ServeHTTP(page, httptest.NewRequest("GET", "/metrics", nil))
	want := []string{
		"up to date, not verified yet, e:never",
		"NOT VERIFIED yet, e:postponed; see the leader's journal for the failure",
		"up to date, last verified 3 hours ago, f:fresh",
		"up to date, file:///a",
		`STALLED, last upload to file:///b "quoted"} 7 was 2 hours ago; see the leader's journal`,
		"VERIFICATION FAILED, a test restore of g:broken did not reproduce the cluster's data; see the leader's journal",
		"NOT VERIFIED recently, last verified 3 days ago, h:old; see the leader's journal",
		"NO UPLOAD yet, this leader has not confirmed a restorable backup in s3://c/d",
		"FAULT, t:wiped was emptied; see the leader's journal",
		"SNAPSHOTS FAIL, the last 3 did not reach u:full; see the leader's journal",
	}
	read := factsIn(t, page.Body.String())
	got := read.Backups
	slices.SortFunc(got, func(a, b health.Backup) int { return strings.Compare(a.Target, b.Target) })
	if len(got) != len(want) {
		t.Fatalf("%+v", got)
	}
	for i, b := range got {
		if _, text := DescribeBackup(b, now); text != want[i] {
			t.Errorf("%q, want %q", text, want[i])
		}
	}
}
