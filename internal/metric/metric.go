// Package metric makes Prometheus metrics and registers them. Names are written in full, so that
// a search for what a dashboard shows finds the code.
package metric

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// Factory makes metrics. It panics if a name is registered twice.
type Factory struct{ auto promauto.Factory }

// In returns a Factory that registers in registry; nil: nowhere.
func In(registry prometheus.Registerer) Factory { return Factory{promauto.With(registry)} }

// Labelled is In for metrics that have a label with a constant value.
func Labelled(registry prometheus.Registerer, label, value string) Factory {
	return In(prometheus.WrapRegistererWith(prometheus.Labels{label: value}, registry))
}

// Counter makes a counter.
func (f Factory) Counter(name, help string) prometheus.Counter {
	return f.auto.NewCounter(prometheus.CounterOpts{Name: name, Help: help})
}

// Counters makes a family of counters.
func (f Factory) Counters(name, help string, labels ...string) *prometheus.CounterVec {
	return f.auto.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, labels)
}

// CounterFunc makes a counter that calls value at each scrape.
func (f Factory) CounterFunc(name, help string, value func() int64) {
	f.auto.NewCounterFunc(prometheus.CounterOpts{Name: name, Help: help}, func() float64 { return float64(value()) })
}

// Gauge makes a gauge.
func (f Factory) Gauge(name, help string) prometheus.Gauge {
	return f.auto.NewGauge(prometheus.GaugeOpts{Name: name, Help: help})
}

// Gauges makes a family of gauges.
func (f Factory) Gauges(name, help string, labels ...string) *prometheus.GaugeVec {
	return f.auto.NewGaugeVec(prometheus.GaugeOpts{Name: name, Help: help}, labels)
}

// GaugeFunc makes a gauge that calls value at each scrape.
func (f Factory) GaugeFunc(name, help string, value func() int64) {
	f.auto.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, func() float64 { return float64(value()) })
}

// Histogram makes a histogram with the given upper bounds.
func (f Factory) Histogram(name, help string, buckets []float64) prometheus.Histogram {
	return f.auto.NewHistogram(prometheus.HistogramOpts{Name: name, Help: help, Buckets: buckets})
}

// Histograms makes a family of histograms.
func (f Factory) Histograms(name, help string, buckets []float64, labels ...string) *prometheus.HistogramVec {
	return f.auto.NewHistogramVec(prometheus.HistogramOpts{Name: name, Help: help, Buckets: buckets}, labels)
}

// Doubling returns n buckets, each twice the one before.
func Doubling(first float64, n int) []float64 { return prometheus.ExponentialBuckets(first, 2, n) }
