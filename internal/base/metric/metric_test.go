package metric

import (
	"fmt"
	"slices"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/testkit"
)

func TestLabelledMetricsShareAFamilyAndAreReadAtEachScrape(t *testing.T) {
	registry := prometheus.NewRegistry()
	waiting := int64(1)
	Labelled(registry, "kind", "read").GaugeFunc("waiting", "Calls.", func() int64 { return waiting })
	Labelled(registry, "kind", "write").GaugeFunc("waiting", "Calls.", func() int64 { return 7 })
	In(nil).Counter("unregistered_total", "Nothing.").Inc()
	waiting = 2
	var got []string
	for _, family := range testkit.Value(registry.Gather())(t) {
		for _, m := range family.GetMetric() {
			got = append(got, fmt.Sprintf("%s %s %v", family.GetName(), m.GetLabel()[0].GetValue(), m.GetGauge().GetValue()))
		}
	}
	if want := []string{"waiting read 2", "waiting write 7"}; !slices.Equal(got, want) {
		t.Errorf("a scrape has %q, want %q", got, want)
	}
}
