// Package metric creates and registers Prometheus metrics. Callers spell out each name in full, so
// that searching for a name from a dashboard finds the code.
package metric

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// Factory creates metrics. It panics if a name is registered twice.
type Factory struct{ auto promauto.Factory }

// In returns a Factory that registers its metrics in registry. With a nil registry, they are not
// registered.
func In(registry prometheus.Registerer) Factory { return Factory{promauto.With(registry)} }

// Labelled is like In, but adds a constant label to every metric.
func Labelled(registry prometheus.Registerer, label, value string) Factory {
	return In(prometheus.WrapRegistererWith(prometheus.Labels{label: value}, registry))
}

// Counter creates a counter.
func (f Factory) Counter(name, help string) prometheus.Counter {
	return f.auto.NewCounter(prometheus.CounterOpts{Name: name, Help: help})
}

// Counters creates a counter vector with the given labels.
func (f Factory) Counters(name, help string, labels ...string) *prometheus.CounterVec {
	return f.auto.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, labels)
}

// CounterFunc creates a counter that calls value at each scrape.
func (f Factory) CounterFunc(name, help string, value func() int64) {
	f.auto.NewCounterFunc(prometheus.CounterOpts{Name: name, Help: help}, func() float64 { return float64(value()) })
}

// Gauge creates a gauge.
func (f Factory) Gauge(name, help string) prometheus.Gauge {
	return f.auto.NewGauge(prometheus.GaugeOpts{Name: name, Help: help})
}

// Gauges creates a gauge vector with the given labels.
func (f Factory) Gauges(name, help string, labels ...string) *prometheus.GaugeVec {
	return f.auto.NewGaugeVec(prometheus.GaugeOpts{Name: name, Help: help}, labels)
}

// GaugeFunc creates a gauge that calls value at each scrape.
func (f Factory) GaugeFunc(name, help string, value func() int64) {
	f.auto.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, func() float64 { return float64(value()) })
}

// Histogram creates a histogram with the given upper bounds.
func (f Factory) Histogram(name, help string, buckets []float64) prometheus.Histogram {
	return f.auto.NewHistogram(prometheus.HistogramOpts{Name: name, Help: help, Buckets: buckets})
}

// Histograms creates a histogram vector with the given labels.
func (f Factory) Histograms(name, help string, buckets []float64, labels ...string) *prometheus.HistogramVec {
	return f.auto.NewHistogramVec(prometheus.HistogramOpts{Name: name, Help: help, Buckets: buckets}, labels)
}

// Doubling returns n bucket bounds that start at first and double each time.
func Doubling(first float64, n int) []float64 { return prometheus.ExponentialBuckets(first, 2, n) }
