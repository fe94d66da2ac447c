package proxy

import (
	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/metric"
	"kvd/internal/proxy/leasing"
)

// Metrics are what a proxy counts.
type Metrics struct {
	watchers      prometheus.Gauge   // of clients
	memberWatches prometheus.Gauge   // watches at members
	events        prometheus.Counter // responses with events, to watchers
	malformed     prometheus.Counter // calls and connections

	cached, hits, misses prometheus.Gauge // gauges, as etcd's

	leasing *leasing.Metrics
}

// NewMetrics registers a proxy's metrics, with the names of etcd's grpc-proxy
// where it has them.
func NewMetrics(registry prometheus.Registerer) *Metrics {
	f := metric.In(registry)
	return &Metrics{
		watchers:      f.Gauge("etcd_grpc_proxy_watchers_coalescing_total", "Watches of clients that are served by shared watches at members."),
		memberWatches: f.Gauge("kvd_proxy_member_watches", "Watches at members."),
		events:        f.Counter("etcd_grpc_proxy_events_coalescing_total", "Responses with events that were passed to watchers."),
		malformed:     f.Counter("kvd_malformed_requests_total", "Calls and connections that were ended because what the client had sent cannot be read."),
		cached:        f.Gauge("etcd_grpc_proxy_cache_keys_total", "Ranges whose answers are kept."),
		hits:          f.Gauge("etcd_grpc_proxy_cache_hits_total", "Serializable ranges answered from what is kept."),
		misses:        f.Gauge("etcd_grpc_proxy_cache_misses_total", "Serializable ranges passed to a member, though they could have been kept."),
		leasing:       leasing.NewMetrics(registry),
	}
}
