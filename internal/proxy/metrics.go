package proxy

import (
	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/base/metric"
	"kvd/internal/proxy/leasing"
)

// Metrics holds the proxy's metrics.
type Metrics struct {
	watchers      prometheus.Gauge   // client watches
	memberWatches prometheus.Gauge   // upstream watches
	events        prometheus.Counter // event responses delivered to watchers
	malformed     prometheus.Counter // calls and connections with malformed input

	cached, hits, misses prometheus.Gauge // gauges, for compatibility with etcd

	leasing *leasing.Metrics
}

// NewMetrics registers the proxy's metrics. It uses the names from etcd's grpc-proxy where they
// exist.
func NewMetrics(registry prometheus.Registerer) *Metrics {
	f := metric.In(registry)
	return &Metrics{
		watchers: f.Gauge("etcd_grpc_proxy_watchers_coalescing_total",
			"Client watches served by coalesced watches on members."),
		memberWatches: f.Gauge("kvd_proxy_member_watches",
			"Watches that this proxy has open on members."),
		events: f.Counter("etcd_grpc_proxy_events_coalescing_total",
			"Watch responses with events that were delivered to watchers."),
		malformed: f.Counter("kvd_malformed_requests_total",
			"Requests and connections terminated because the client sent malformed data."),
		cached: f.Gauge("etcd_grpc_proxy_cache_keys_total",
			"Range responses in the cache."),
		hits: f.Gauge("etcd_grpc_proxy_cache_hits_total",
			"Serializable Range requests served from the cache."),
		misses: f.Gauge("etcd_grpc_proxy_cache_misses_total",
			"Cacheable serializable Range requests that were forwarded to a member."),
		leasing: leasing.NewMetrics(registry),
	}
}
