package doctor

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"math"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"

	"kvd/internal/health/symptom"
	"kvd/internal/replica/rolling"
)

// maxResponseBytes limits how much of a member's HTTP response is read.
const maxResponseBytes = 16 << 20

// metrics holds the values from a member's /metrics endpoint that Status does not provide.
type metrics struct {
	serverID   uint64 // 0 if the endpoint is a proxy
	started    time.Time
	kvdVersion string            // empty for etcd
	cluster    string            // the cluster version as major.minor; empty if unknown
	peers      map[uint64]bool   // the members that this member is connected to
	settings   map[string]string // settings that should match on all members, by name
	backups    []Backup
	restart    rolling.Wait // what a pending restart is waiting for
	priority   float64      // leader-priority; 0 if it is not reported

	indexBytes, indexQuota float64 // both 0 for etcd; the quota is 0 if there is none

	writeBlocker symptom.Kind // a symptom that blocks writes; empty if none

	certificateMetrics

	// clockAhead is a lower bound on how far the member's clock is ahead of the local clock. It is
	// negative if the member's clock is behind.
	clockAhead time.Duration
}

func (c *Client) metrics(ctx context.Context, endpoint string) (*metrics, error) {
	sent := time.Now()
	resp, err := c.Get(ctx, endpoint, "/metrics")
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	received := time.Now()
	if resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("get metrics from %s: %s", endpoint, resp.Status)
	}
	m, err := readMetrics(resp.Body)
	if err != nil {
		return nil, err
	}
	if date, err := http.ParseTime(resp.Header.Get("Date")); err == nil { // the header has a resolution of one second
		m.clockAhead = max(date.Sub(received), 0) + min(date.Add(time.Second).Sub(sent), 0)
	}
	return m, nil
}

// HasBuiltinCA reports whether the first responding endpoint belongs to a cluster with the
// built-in CA. It needs only one request, whereas Survey waits for members that are down.
func (c *Client) HasBuiltinCA(ctx context.Context) bool {
	for _, endpoint := range c.Endpoints {
		limited, cancel := context.WithTimeout(ctx, c.Timeout)
		m, err := c.metrics(limited, endpoint)
		cancel()
		if err == nil {
			return m.hasBuiltinCA
		}
	}
	return false
}

func readMetrics(page io.Reader) (*metrics, error) {
	samples, err := parseSamples(page)
	if err != nil {
		return nil, fmt.Errorf("parse the metrics: %w", err)
	}
	m := &metrics{peers: map[uint64]bool{}, settings: map[string]string{}}
	for _, s := range samples {
		switch s.name {
		case "etcd_server_id":
			// an error yields 0, which matches no member
			m.serverID, _ = strconv.ParseUint(s.labels["server_id"], 16, 64)
		case "process_start_time_seconds":
			m.started = timeOf(s.value)
		case "kvd_build_info":
			m.kvdVersion = s.labels["version"]
		case "etcd_cluster_version":
			if s.value > 0 { // etcd keeps earlier versions with the value 0
				m.cluster = s.labels["cluster_version"]
			}
		case "etcd_network_active_peers":
			id, _ := strconv.ParseUint(s.labels["Remote"], 16, 64) // as above
			m.peers[id] = s.value > 0
		case "kvd_leader_priority":
			m.priority = s.value
		case "kvd_index_bytes":
			m.indexBytes = s.value
		case "kvd_index_quota_bytes":
			m.indexQuota = s.value
		case "kvd_setting_info":
			m.settings[s.labels["name"]] = s.labels["value"]
		case "kvd_restart_pending":
			m.restart = rolling.Wait{Reason: rolling.Reason(s.labels["reason"]), Detail: s.labels["detail"]}
		case "kvd_symptom":
			if kind := symptom.Kind(s.labels["kind"]); s.value > 0 && kind.BlocksWrites() {
				m.writeBlocker = kind
			}
		default:
			m.addCertificateSample(s)
			m.backups = addBackupSample(m.backups, s)
		}
	}
	return m, nil
}

// sample is one series of a metric, with its value.
type sample struct {
	name   string
	labels map[string]string
	value  float64
}

// parseSamples reads a page in the Prometheus text format. The samples of one metric keep their order.
func parseSamples(page io.Reader) ([]sample, error) {
	parser := expfmt.NewTextParser(model.UTF8Validation)
	families, err := parser.TextToMetricFamilies(io.LimitReader(page, maxResponseBytes))
	var samples []sample
	for _, name := range slices.Sorted(maps.Keys(families)) {
		for _, m := range families[name].GetMetric() {
			s := sample{name, map[string]string{}, cmp.Or(m.GetGauge().GetValue(), m.GetCounter().GetValue(), m.GetUntyped().GetValue())}
			for _, label := range m.GetLabel() {
				s.labels[label.GetName()] = label.GetValue()
			}
			samples = append(samples, s)
		}
	}
	return samples, err
}

// ReadGauges returns the samples without labels on a page of metrics, rounded toward zero.
func ReadGauges(page io.Reader) (map[string]int64, error) {
	samples, err := parseSamples(page)
	gauges := map[string]int64{}
	for _, s := range samples {
		if len(s.labels) == 0 {
			gauges[s.name] = int64(s.value)
		}
	}
	return gauges, err
}

// timeOf converts a metric value in Unix seconds to a time. It returns the zero time for 0.
func timeOf(seconds float64) time.Time {
	if seconds <= 0 {
		return time.Time{}
	}
	return time.UnixMilli(int64(math.Round(seconds * 1000))).UTC()
}
