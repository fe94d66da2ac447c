package daemon

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/api"
	"kvd/internal/backup"
	"kvd/internal/base/metric"
	"kvd/internal/config"
	"kvd/internal/credential"
	"kvd/internal/health"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
)

// memberCollector exports, under etcd's names, the metrics that can be read from a member's state
// at scrape time. They add no work to the request path. Metrics that must be recorded as events
// happen belong to the packages where those events occur.
type memberCollector struct {
	replica    *replica.Replica
	store      *store.File
	id         member.ID
	quota      int64 // bytes
	cache      int64 // bytes
	maxPending int   // bytes
	priority   uint
	gates      []config.GateState
	symptoms   func() health.Problems
	families   []family
}

// sample is a snapshot of a member's state for one scrape.
type sample struct {
	*memberCollector
	view   *state.View
	counts state.Counts
	status replica.Status
}

// family is one metric with all of its label values.
type family struct {
	*prometheus.Desc
	kind prometheus.ValueType
	read func(r *sample, emit emitFunc)
}

// emitFunc exports one value, with the values of the family's labels.
type emitFunc func(value float64, labels ...string)

// registerMetrics registers the member's collector. Values that are constant while the member runs
// are read once, here.
func (m *memberRole) registerMetrics() {
	c := &memberCollector{
		replica: m.replica, store: m.opened.Store, id: m.opened.ID, symptoms: m.info.symptoms,
		quota: m.config.Store.QuotaBytes, cache: m.settings.valueCache(), gates: m.config.Gates.States(),
		maxPending: m.settings.replicaOptions().PendingBytes, priority: m.config.Healing.LeaderPriority,
	}
	c.families = slices.Concat(memberFamilies(), conditionFamilies(), keyFamilies(), storeFamilies(), processFamilies())
	m.registry.MustRegister(c)
	registerCompatibilityMetrics(m.registry)
}

// Describe implements prometheus.Collector.
func (c *memberCollector) Describe(to chan<- *prometheus.Desc) {
	for _, each := range c.families {
		to <- each.Desc
	}
}

// Collect implements prometheus.Collector.
func (c *memberCollector) Collect(to chan<- prometheus.Metric) {
	r := &sample{memberCollector: c, view: c.replica.View(), status: c.replica.Status()}
	r.counts = r.view.Counts()
	for _, each := range c.families {
		each.read(r, func(value float64, labels ...string) {
			to <- prometheus.MustNewConstMetric(each.Desc, each.kind, value, labels...)
		})
	}
}

// gauge returns a gauge family with a single value. The function labeled returns one with several.

func gauge[N int | int64 | uint64](name, help string, read func(*sample) N) family {
	return single(prometheus.GaugeValue, name, help, read)
}

func counter(name, help string, read func(*sample) uint64) family {
	return single(prometheus.CounterValue, name, help, read)
}

func single[N int | int64 | uint64](kind prometheus.ValueType, name, help string, read func(*sample) N) family {
	return family{prometheus.NewDesc(name, help, nil, nil), kind, func(r *sample, emit emitFunc) { emit(float64(read(r))) }}
}

func labeled(name, help string, labels []string, read func(*sample, emitFunc)) family {
	return family{prometheus.NewDesc(name, help, labels, nil), prometheus.GaugeValue, read}
}

func boolToFloat(b bool) float64 {
	if b {
		return 1
	}
	return 0
}

// registerSettings exports the settings that should be the same on all members, so that "kvctl
// doctor" can compare them.
func registerSettings(registry prometheus.Registerer, c *config.Config) {
	info := metric.In(registry).Gauges("kvd_setting_info", "A setting that should be the same on all members; always 1.", "name", "value")
	for name, value := range comparableSettings(c) {
		info.WithLabelValues(name, strings.ToValidUTF8(value, "?")).Set(1)
	}
}

// comparableSettings returns the cluster-wide settings in a normalized form, so that equivalent
// settings compare equal. The values contain no secrets, paths or URLs, because metrics are served
// without authentication.
func comparableSettings(c *config.Config) map[string]string {
	values := c.ClusterWide()
	values["quota-backend-bytes"] = strconv.FormatInt(max(api.Options{QuotaBytes: c.Store.QuotaBytes}.Complete().QuotaBytes, -1), 10)
	values["auto-compaction-retention"] = c.Compaction.Window.String()
	if c.Compaction.Revisions > 0 {
		values["auto-compaction-retention"] = strconv.FormatInt(c.Compaction.Revisions, 10)
	}
	spec, _ := credential.ParseSpec(c.Auth.Token) // The member would not have started with an invalid value.
	values["auth-token"] = cmp.Or(string(spec.Kind), "none")
	if spec.Kind == credential.KindJWT {
		values["auth-token"] = fmt.Sprintf("jwt,sign-method=%s,ttl=%s", spec.JWT.Method, spec.JWT.TTL)
	}
	values["backup"] = "none"
	if targets := c.Backup.Targets; len(targets) > 0 {
		sum := sha256.Sum256([]byte(strings.Join(slices.Sorted(slices.Values(targets)), ",")))
		values["backup"] = fmt.Sprintf("targets with digest %x", sum[:4])
	}
	switch keys, err := backup.ReadKeys(c.Backup.KeyFile); {
	case err != nil: // The backup sender retries reading the file later.
		delete(values, "backup-key-file")
	case len(keys) == 0:
		values["backup-key-file"] = "none"
	default:
		values["backup-key-file"] = "key " + keys.Name()
	}
	return values
}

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
