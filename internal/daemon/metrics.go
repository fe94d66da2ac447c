package daemon

import (
	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/config"
	"kvd/internal/doctor/symptom"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
)

// memberCollector exports, under etcd's names, the metrics that can be read from a member's state
// at scrape time. They add no work to the request path. Metrics that must be recorded as events
// happen belong to the packages where those events occur.
type memberCollector struct {
	replica  *replica.Replica
	store    *store.File
	id       member.ID
	quota    int64 // bytes
	cache    int64 // bytes
	gates    []config.GateState
	symptoms func() symptom.List
	families []family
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
	}
	for _, topic := range [][]family{memberFamilies(), conditionFamilies(), keyFamilies(), storeFamilies(), processFamilies()} {
		c.families = append(c.families, topic...)
	}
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
