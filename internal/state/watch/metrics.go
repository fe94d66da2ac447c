package watch

import (
	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/base/metric"
)

// metrics holds the watch metrics, under etcd's names.
type metrics struct {
	streams  prometheus.Gauge
	watchers prometheus.Gauge
	pending  prometheus.Gauge
	events   prometheus.Counter
}

func newMetrics(h *Hub, registry prometheus.Registerer) *metrics {
	f := metric.In(registry)
	f.GaugeFunc("etcd_debugging_mvcc_slow_watcher_total", "Unsynced (slow) watchers, which are catching up from history.",
		h.unsyncedCount.Load)
	return &metrics{
		streams:  f.Gauge("etcd_debugging_mvcc_watch_stream_total", "Open watch streams."),
		watchers: f.Gauge("etcd_debugging_mvcc_watcher_total", "Open watchers."),
		pending:  f.Gauge("etcd_debugging_mvcc_pending_events_total", "Watch events waiting to be sent."),
		events:   f.Counter("etcd_debugging_mvcc_events_total", "Watch events sent by this member."),
	}
}

func (m *metrics) countTaken(msg *Message) {
	if msg.Count > 0 {
		m.pending.Sub(float64(msg.Count))
		m.events.Add(float64(msg.Count))
	}
}
