package ui

import (
	"math"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
)

func TestChartsKeepTheLastHour(t *testing.T) {
	var c charts
	var s Sample
	now := time.Unix(0, 0)
	for range 2 * chartPoints {
		now, s.Writes, s.Reads = now.Add(chartInterval), s.Writes+50, s.Reads+5
		c.add(now, s)
	}
	now = now.Add(chartInterval)
	c.add(now, Sample{Writes: 20, Reads: s.Reads, LeaderChanges: 2, InUse: 7}) // The write counter has been reset.
	points := c.points()
	first, last := point{Time: now.Add(chartInterval - time.Hour).Unix(), Writes: 5, Reads: 0.5}, point{Time: now.Unix(), Writes: 2, LeaderChanges: 2, InUse: 7}
	if len(points) != chartPoints || points[0] != first || points[chartPoints-1] != last {
		t.Errorf("%d points from %+v to %+v", len(points), points[0], points[len(points)-1])
	}
	if n := testing.AllocsPerRun(10, func() { now = now.Add(chartInterval); c.add(now, s) }); n > 0 {
		t.Errorf("a point takes %v allocations", n)
	}
}

func TestPercentileCoversOnlyTheLastInterval(t *testing.T) {
	h := prometheus.NewHistogram(prometheus.HistogramOpts{Name: "h", Buckets: []float64{1, 2, 4}})
	observe := func(n int, value float64) []*dto.Histogram {
		for range n {
			h.Observe(value)
		}
		var m dto.Metric
		h.Write(&m)
		return []*dto.Histogram{m.GetHistogram()}
	}
	slow := observe(1000, 9)
	observe(98, 0.5)
	mixed := observe(2, 3)
	for name, c := range map[string]struct{ got, want float32 }{
		"beyond the buckets": {percentile99(nil, slow), 4},
		"within one":         {percentile99(slow, mixed), 3},
		"nothing":            {percentile99(mixed, mixed), 0},
	} {
		if math.Abs(float64(c.got-c.want)) > 1e-6 {
			t.Errorf("%s: %v, want %v", name, c.got, c.want)
		}
	}
}

func TestSinceIsWhenTheStateLastChanged(t *testing.T) {
	var c charts
	for second, state := range []string{"led", "led", "lost", "lost"} {
		if got := c.stableSince(time.Unix(int64(second), 0), state).Unix(); got != int64(second/2*2) {
			t.Errorf("at %d: since %d", second, got)
		}
	}
}
