package leasing

import (
	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/base/metric"
)

// Metrics holds the leasing metrics.
type Metrics struct {
	owned  prometheus.Gauge
	ranges prometheus.Counter // served from owned keys
	txns   prometheus.Counter // served from owned keys
}

// NewMetrics registers the leasing metrics.
func NewMetrics(registry prometheus.Registerer) *Metrics {
	f := metric.In(registry)
	return &Metrics{
		owned: f.Gauge("kvd_proxy_leased_keys",
			"Keys that this proxy owns through the leasing protocol (proxy-leasing-prefix)."),
		ranges: f.Counter("kvd_proxy_leased_ranges_total",
			"Range requests served from keys that this proxy owns, without contacting a member."),
		txns: f.Counter("kvd_proxy_leased_txns_total",
			"Transactions served from keys that this proxy owns, without contacting a member."),
	}
}

// update sets the gauge of owned keys.
func (m *Metrics) update(keys *ownedKeys) {
	held, _ := keys.counts()
	m.owned.Set(float64(held))
}
