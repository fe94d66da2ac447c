package watch

import (
	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/metric"
)

// metrics have the names of etcd's metrics.
type metrics struct {
	streams  prometheus.Gauge
	watchers prometheus.Gauge
	pending  prometheus.Gauge
	events   prometheus.Counter
}

func newMetrics(h *Hub, registry prometheus.Registerer) *metrics {
	f := metric.In(registry)
	f.GaugeFunc("etcd_debugging_mvcc_slow_watcher_total", "Watchers that lag and are served from history.", h.unsyncedCount.Load)
	return &metrics{
		streams:  f.Gauge("etcd_debugging_mvcc_watch_stream_total", "Watch streams that are open."),
		watchers: f.Gauge("etcd_debugging_mvcc_watcher_total", "Watchers that are open."),
		pending:  f.Gauge("etcd_debugging_mvcc_pending_events_total", "Events waiting to be sent."),
		events:   f.Counter("etcd_debugging_mvcc_events_total", "Events sent by this member."),
	}
}

func (m *metrics) countTaken(msg *Message) {
	if msg.Count > 0 {
		m.pending.Sub(float64(msg.Count))
		m.events.Add(float64(msg.Count))
	}
}
