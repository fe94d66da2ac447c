package peer

import (
	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/base/metric"
	"kvd/internal/state/member"
)

// metrics holds the transport's metrics, under etcd's names.
type metrics struct {
	active       *prometheus.GaugeVec
	disconnected *prometheus.CounterVec

	sentBytes, sentFailures         *prometheus.CounterVec
	receivedBytes, receivedFailures *prometheus.CounterVec

	sending, receiving snapshotMetrics
	roundTrip          *prometheus.HistogramVec
}

// snapshotMetrics holds the snapshot metrics for one direction.
type snapshotMetrics struct {
	done, failed *prometheus.CounterVec
	inflight     *prometheus.GaugeVec
	seconds      *prometheus.HistogramVec
}

// nonMemberLabel is the label for senders that are not members.
const nonMemberLabel = "0"

// unknownSender is the label for snapshots whose sender is unknown.
const unknownSender = "UNKNOWN_SNAPSHOT_SENDER"

func newMetrics(registry prometheus.Registerer) *metrics {
	f := metric.In(registry)
	snapshot := func(verb, what, label string) snapshotMetrics {
		return snapshotMetrics{
			done:     f.Counters("etcd_network_snapshot_"+verb+"_success", "Snapshots "+what+" successfully.", label),
			failed:   f.Counters("etcd_network_snapshot_"+verb+"_failures", "Snapshots that could not be "+what+".", label),
			inflight: f.Gauges("etcd_network_snapshot_"+verb+"_inflights_total", "Snapshots currently being "+what+".", label),
			seconds: f.Histograms("etcd_network_snapshot_"+verb+"_total_duration_seconds",
				"Time taken for a snapshot to be "+what+".", metric.Doubling(0.1, 10), label),
		}
	}
	return &metrics{
		active: f.Gauges("etcd_network_active_peers", "1 if the peer is connected, otherwise 0.", "Local", "Remote"),
		disconnected: f.Counters("etcd_network_disconnected_peers_total",
			"Number of times the connection to the peer was lost.", "Local", "Remote"),
		sentBytes:     f.Counters("etcd_network_peer_sent_bytes_total", "Bytes of Raft messages sent to the peer.", "To"),
		sentFailures:  f.Counters("etcd_network_peer_sent_failures_total", "Raft messages that could not be sent to the peer.", "To"),
		receivedBytes: f.Counters("etcd_network_peer_received_bytes_total", "Bytes of Raft messages received from the peer.", "From"),
		receivedFailures: f.Counters("etcd_network_peer_received_failures_total",
			"Raft messages from the peer that could not be read or decoded.", "From"),
		sending:   snapshot("send", "sent", "To"),
		receiving: snapshot("receive", "received", "From"),
		roundTrip: f.Histograms("etcd_network_peer_round_trip_time_seconds",
			"Smoothed round-trip time to the peer.", metric.Doubling(0.0001, 16), "To"),
	}
}

// counters caches the metrics of one member, to avoid a label lookup per message.
type counters struct {
	sentBytes, sentFailures         prometheus.Counter
	receivedBytes, receivedFailures prometheus.Counter
	roundTrip                       prometheus.Observer
}

func (m *metrics) of(id member.ID) counters {
	name := id.String()
	return counters{
		sentBytes: m.sentBytes.WithLabelValues(name), sentFailures: m.sentFailures.WithLabelValues(name),
		receivedBytes: m.receivedBytes.WithLabelValues(name), receivedFailures: m.receivedFailures.WithLabelValues(name),
		roundTrip: m.roundTrip.WithLabelValues(name),
	}
}
