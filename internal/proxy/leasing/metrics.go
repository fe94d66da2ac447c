package leasing

import (
	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/metric"
)

// Metrics are what leasing counts.
type Metrics struct {
	owned  prometheus.Gauge   // keys
	ranges prometheus.Counter // answered from them
	txns   prometheus.Counter // answered from them
}

// NewMetrics registers the metrics of leasing.
func NewMetrics(registry prometheus.Registerer) *Metrics {
	f := metric.In(registry)
	return &Metrics{
		owned:  f.Gauge("kvd_proxy_leased_keys", "Keys that this proxy owns by proxy-leasing-prefix."),
		ranges: f.Counter("kvd_proxy_leased_ranges_total", "Ranges answered from keys that this proxy owns, without a member."),
		txns:   f.Counter("kvd_proxy_leased_txns_total", "Transactions answered from keys that this proxy owns, without a member."),
	}
}

// counted keeps the metric of keys that are owned.
func (m *Metrics) counted(keys *ownedKeys) {
	held, _ := keys.counts()
	m.owned.Set(float64(held))
}
