package loadtest

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestPacedDeliversOnlyTheTokensThatFitTheDuration(t *testing.T) {
	for took, want := range map[time.Duration]int{0: 299, 20 * time.Millisecond: 15} { // a fast cluster and a slow one
		synctest.Test(t, func(t *testing.T) {
			given, last, begun := 0, time.Duration(0), time.Now()
			for range Paced(t.Context(), 1000, 300*time.Millisecond, 0, func(passed time.Duration) { last = passed }) {
				given++
				time.Sleep(took)
			}
			if lasted := time.Since(begun); given < want || given > want+1 || lasted > 300*time.Millisecond+took || last < 270*time.Millisecond {
				t.Errorf("%d tokens in %v at 1000/s, where each takes %v; the last was told after %v", given, lasted, took, last)
			}
		})
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for range Paced(ctx, 10, time.Hour, 1, func(time.Duration) {}) {
		t.Error("a token after the end")
	}
}

func TestVerdictMatchesEtcdctl(t *testing.T) {
	for _, c := range []struct {
		result *Result
		want   string
		ok     bool
	}{
		{&Result{took: time.Second, seconds: make([]float64, 149)}, "PASS: Throughput is 150 writes/s|PASS: Slowest request took 0.000000s|PASS: Stddev is 0.000000s", true},
		{&Result{took: 2 * time.Second, seconds: []float64{0.25, 0.75}}, "FAIL: Throughput too low: 2 writes/s|Slowest request took too long: 0.750000s|Stddev too high: 0.250000s", false},
		{
			&Result{took: time.Second, errors: map[string]int{"b": 2, "a": 1}},
			"FAIL: too many errors|FAIL: ERROR(a) -> 1|FAIL: ERROR(b) -> 2|FAIL: Throughput too low: 1 writes/s|PASS: Slowest request took 0.000000s|PASS: Stddev is 0.000000s", false,
		},
	} {
		lines, ok := c.result.Verdict(150)
		if got := strings.Join(lines, "|"); got != c.want || ok != c.ok {
			t.Errorf("%q (%v), not %q", got, ok, c.want)
		}
	}
}
