package daemon

import (
	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/base/metric"
)

// registerCompatibilityMetrics registers etcd metrics that have no counterpart in kvd, such as those of the v2
// store and the gRPC proxy. etcd exports them in every process, and dashboards and alerts expect
// them, so kvd exports them as 0.
func registerCompatibilityMetrics(registry prometheus.Registerer) {
	f := metric.In(registry)
	f.Counter("etcd_server_heartbeat_send_failures_total",
		"Heartbeats that the leader sent late. Exported for compatibility with etcd; always 0.")
	f.Counter("etcd_debugging_store_expires_total", "Expired keys in the v2 store. Always 0, because kvd has no v2 store.")
	f.Counter("etcd_debugging_store_watch_requests_total", "Watch requests on the v2 store. Always 0, because kvd has no v2 store.")
	f.Counter("etcd_grpc_proxy_events_coalescing_total", "Events coalesced by the gRPC proxy. Always 0 on a member.")
	f.Gauge("etcd_debugging_store_watchers", "Watchers on the v2 store. Always 0, because kvd has no v2 store.")
	f.Gauge("etcd_grpc_proxy_watchers_coalescing_total", "Watchers coalesced by the gRPC proxy. Always 0 on a member.")
	f.Gauge("etcd_grpc_proxy_cache_keys_total", "Ranges in the gRPC proxy's cache. Always 0 on a member.")
	f.Gauge("etcd_grpc_proxy_cache_hits_total", "Cache hits of the gRPC proxy. Always 0 on a member.")
	f.Gauge("etcd_grpc_proxy_cache_misses_total", "Cache misses of the gRPC proxy. Always 0 on a member.")
}
