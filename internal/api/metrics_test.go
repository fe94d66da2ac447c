package api

import (
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/testkit"
)

// The test scrapes between the registration of two methods, as can happen while a member starts.
func TestMethodMetricsAreExportedBeforeTheFirstCall(t *testing.T) {
	registry := prometheus.NewRegistry()
	m := newMetrics(registry, false)
	look := func(name string) (series int, sum float64) {
		t.Helper()
		families, err := registry.Gather()
		testkit.Must(t, err)
		for _, f := range families {
			if f.GetName() == name {
				for _, s := range f.Metric {
					series++
					sum += s.GetCounter().GetValue()
				}
			}
		}
		return series, sum
	}
	put := m.method("unary", "etcdserverpb.KV", "Put")
	if series, sum := look("grpc_server_handled_total"); series != len(put.codes) || sum != 0 {
		t.Errorf("%d series, %v calls before the first one", series, sum)
	}
	m.method("unary", "etcdserverpb.KV", "Range").started.Add(2)
	put.started.Add(1)
	put.done(nil, time.Now())
	put.done(errStopped, time.Now())
	for name, want := range map[string][2]int{
		"grpc_server_handled_total": {2 * len(put.codes), 2}, "grpc_server_started_total": {2, 3}, "grpc_server_msg_sent_total": {2, 0},
	} {
		if series, sum := look(name); series != want[0] || int(sum) != want[1] {
			t.Errorf("%s: %d series of %v in all, want %v", name, series, sum, want)
		}
	}
}
