package ship

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/backup"
	"kvd/internal/base/metric"
)

// metrics holds the metric vectors that all targets share.
type metrics struct {
	sending, last, verified, broken *prometheus.GaugeVec
	newest, fault, lastFault        *prometheus.GaugeVec
	snapshotFailures                *prometheus.GaugeVec
	bytes, failures                 *prometheus.CounterVec
}

// newMetrics registers the metrics. If verification is disabled, it omits the verification metrics,
// which would otherwise make verification look overdue.
func newMetrics(registry prometheus.Registerer, verifies bool) *metrics {
	f := metric.In(registry)
	verification := metric.In(nil)
	if verifies {
		verification = f
	}
	return &metrics{
		sending: f.Gauges("kvd_backup_sending",
			"1 if this member uploads the cluster's backup to the target, otherwise 0. The leader uploads the backup.", "target"),
		last: f.Gauges("kvd_backup_last_timestamp_seconds",
			"Last time at which the target could restore everything that this member had applied.", "target"),
		newest: f.Gauges("kvd_backup_newest_timestamp_seconds",
			"Newest point in time that a restore from the target accepts, as far as this member knows. "+
				"In an idle cluster, it advances once a minute.", "target"),
		verified: verification.Gauges("kvd_backup_proven_timestamp_seconds",
			"Newest point in time that was verified by restoring it from the target and comparing its hash with the "+
				"cluster's; 0 if this member knows of none.", "target"),
		broken: verification.Gauges("kvd_backup_broken",
			"1 if this member uploads the backup and the last verification failed, otherwise 0.", "target"),
		fault: f.Gauges("kvd_backup_fault",
			"1 if this member uploads the backup and has found an unresolved fault at the target, otherwise 0. "+
				"The kind is wiped, snapshot-missing, gap or second-writer.", "target", "kind"),
		lastFault: f.Gauges("kvd_backup_last_fault_timestamp_seconds",
			"Last time this member saw a fault of this kind at the target, resolved or not; 0 if it has seen none.",
			"target", "kind"),
		snapshotFailures: f.Gauges("kvd_backup_snapshot_consecutive_failures",
			"Snapshot uploads that have failed in a row; 0 unless this member uploads the backup.", "target"),
		bytes: f.Counters("kvd_backup_sent_bytes_total",
			"Bytes that this member has uploaded to the target, by kind: log or snapshot.", "target", "kind"),
		failures: f.Counters("kvd_backup_failures_total", "Failed backup operations, such as uploads. They are retried.", "target"),
	}
}

// targetMetrics holds the series of one target.
type targetMetrics struct {
	sending, last, verified, broken prometheus.Gauge
	newest, snapshotFailures        prometheus.Gauge
	failures, segments, snapshot    prometheus.Counter
	fault, lastFault                map[faultKind]prometheus.Gauge
}

func (m *metrics) of(name string) targetMetrics {
	t := targetMetrics{
		sending:   m.sending.WithLabelValues(name),
		last:      m.last.WithLabelValues(name),
		newest:    m.newest.WithLabelValues(name),
		verified:  m.verified.WithLabelValues(name),
		broken:    m.broken.WithLabelValues(name),
		failures:  m.failures.WithLabelValues(name),
		segments:  m.bytes.WithLabelValues(name, string(backup.KindSegment)),
		snapshot:  m.bytes.WithLabelValues(name, string(backup.KindSnapshot)),
		fault:     map[faultKind]prometheus.Gauge{},
		lastFault: map[faultKind]prometheus.Gauge{},

		snapshotFailures: m.snapshotFailures.WithLabelValues(name),
	}
	for _, k := range []faultKind{wiped, snapshotMissing, logGap, secondWriter} {
		t.fault[k] = m.fault.WithLabelValues(name, string(k))
		t.lastFault[k] = m.lastFault.WithLabelValues(name, string(k))
	}
	return t
}

// setNewest records the time at which the restorable part of the backup ends. The zero time means
// that there is no such part.
func (t targetMetrics) setNewest(end time.Time) { t.setCurrent(end, end) }

// setCurrent is like setNewest for a backup that still had every entry at a later time. Only the
// member knows this until the next heartbeat, so a restore does not accept that time.
func (t targetMetrics) setCurrent(end, checked time.Time) {
	t.newest.Set(unixSeconds(end))
	t.last.Set(unixSeconds(checked))
}

// unixSeconds converts a time to a gauge value. The zero time becomes 0.
func unixSeconds(t time.Time) float64 { return float64(max(t.UnixMilli(), 0)) / 1000 }
