package api

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"kvd/internal/base/metric"
	"kvd/internal/limit/admission"
	"kvd/internal/replica"
)

// metrics holds the package's metrics. Those that etcd also has use etcd's names.
type metrics struct {
	calls                     *callCounters
	handling                  *prometheus.HistogramVec // nil unless Options.Extensive
	streamFailures            *prometheus.CounterVec
	sendEvents, sendPerEvent  prometheus.Histogram
	sendControl, sendProgress prometheus.Histogram
	requests                  *prometheus.CounterVec
	sentBytes, receivedBytes  prometheus.Counter
	clients                   versionCounters
	ranges                    durations // time to read a range
	rangeRequests, readTxns   durations // total request latency
	hash, hashKV, snapshot    prometheus.Observer
	promotions                prometheus.Counter
	failedPromotions          *prometheus.CounterVec
	slow, stalled, malformed  prometheus.Counter
	rejected                  [admission.NumPriorities]prometheus.Counter
}

func newMetrics(registry prometheus.Registerer, extensive bool) *metrics {
	f := metric.In(registry)
	sendLoop := func(name, help string) prometheus.Histogram {
		return f.Histogram("etcd_debugging_server_watch_send_loop_"+name+"_seconds", help, metric.Doubling(0.001, 14))
	}
	requests := replica.RequestDurations(registry)
	ranges := f.Histograms("etcd_server_range_duration_seconds", "Time to read a range, excluding the wait for ReadIndex.",
		metric.Doubling(0.0001, 20), "success")
	m := &metrics{
		calls: newCallCounters(),
		requests: f.Counters("etcd_server_client_requests_total", "Client requests, by client API version.",
			"type", "client_api_version"),
		sentBytes:      f.Counter("etcd_network_client_grpc_sent_bytes_total", "Bytes of messages sent to gRPC clients."),
		receivedBytes:  f.Counter("etcd_network_client_grpc_received_bytes_total", "Bytes of messages received from gRPC clients."),
		streamFailures: f.Counters("etcd_network_server_stream_failures_total", "Stream failures on this member.", "Type", "API"),
		sendEvents:     sendLoop("watch_stream_duration", "Time to send one watch response with events."),
		sendPerEvent: sendLoop("watch_stream_duration_per_event",
			"Time to send one watch response with events, divided by the number of events."),
		sendControl:   sendLoop("control_stream_duration", "Time to send one watch response without events."),
		sendProgress:  sendLoop("progress_duration", "Time to send progress notifications to the idle watchers of a stream."),
		ranges:        newDurations(ranges),
		rangeRequests: newDurations(requests, "Range"),
		readTxns:      newDurations(requests, "ReadonlyTxn"),
		hash:          f.Histogram("etcd_mvcc_hash_duration_seconds", "Time to hash the database.", metric.Doubling(0.01, 15)),
		hashKV: f.Histogram("etcd_mvcc_hash_rev_duration_seconds", "Time to hash the keys at a revision.",
			metric.Doubling(0.01, 15)),
		promotions: f.Counter("etcd_server_learner_promote_successes",
			"Successful learner promotions while this member was the leader."),
		failedPromotions: f.Counters("etcd_server_learner_promote_failures",
			"Failed learner promotions while this member was the leader.", "Reason"),
		snapshot: f.Histogram("etcd_disk_backend_snapshot_duration_seconds",
			"Time that a database snapshot was held open for sending.", metric.Doubling(0.01, 17)),
		slow:    f.Counter("kvd_slow_requests_total", "Unary requests that took longer than warning-unary-request-duration."),
		stalled: f.Counter("kvd_streams_stalled_total", "Streams closed because the client stopped reading."),
		malformed: f.Counter("kvd_malformed_requests_total",
			"Requests and connections terminated because the client sent malformed data."),
	}
	registry.MustRegister(m.calls)
	if extensive {
		m.handling = f.Histograms("grpc_server_handling_seconds", "Time that the server took to handle an RPC.",
			prometheus.DefBuckets, "grpc_type", "grpc_service", "grpc_method")
	}
	rejected := f.Counters("kvd_requests_refused_total", "Requests rejected by the in-flight limit, by priority class.", "class")
	for p := range admission.NumPriorities {
		m.rejected[p] = rejected.WithLabelValues(p.String())
	}
	return m
}

// registerInflight registers the gauges of running requests.
func (m *metrics) registerInflight(registry prometheus.Registerer, g *admission.InflightLimiter) {
	for p := range admission.NumPriorities {
		metric.Labelled(registry, "class", p.String()).GaugeFunc("kvd_requests_running",
			"Requests in flight, by priority class. Watch and lease keepalive streams are not counted.",
			func() int64 { return g.Running(p) })
	}
}

// registerRangeBudget registers the metrics of the range budget.
func (m *metrics) registerRangeBudget(registry prometheus.Registerer, b *admission.RangeBudget) {
	f := metric.In(registry)
	f.GaugeFunc("kvd_range_memory_bytes", "Memory used by range responses that are being built or sent.", b.Used)
	f.GaugeFunc("kvd_range_memory_waiting", "Requests waiting for memory under range-memory-bytes.", b.Waiting)
	f.CounterFunc("kvd_ranges_refused_total", "Requests rejected because their response did not fit into range-memory-bytes.", b.Rejected)
}

// registerSemaphores registers a gauge of the queued requests for each kind of expensive work.
func (m *metrics) registerSemaphores(registry prometheus.Registerer, kinds map[string]*admission.FairSemaphore) {
	for kind, t := range kinds {
		metric.Labelled(registry, "kind", kind).GaugeFunc("kvd_big_requests_waiting",
			"Expensive reads and writes waiting in the fair queue.", t.Waiters)
	}
}

// countPromotion counts the result of a promotion.
func (m *metrics) countPromotion(err error) {
	if err != nil {
		m.failedPromotions.WithLabelValues(status.Convert(toStatus(err)).Message()).Inc()
		return
	}
	m.promotions.Inc()
}

// durations is a pair of histograms that differ only in their last label, success. Each is created
// on first use, so only outcomes that have occurred are exported.
type durations struct {
	vec       *prometheus.HistogramVec
	labels    []string // all labels except success
	observers *[2]atomic.Pointer[prometheus.Observer]
}

func newDurations(vec *prometheus.HistogramVec, labels ...string) durations {
	return durations{vec, labels, &[2]atomic.Pointer[prometheus.Observer]{}}
}

// observe records a duration, as a success if err is nil.
func (d durations) observe(took time.Duration, err error) {
	at, success := 0, "true"
	if err != nil {
		at, success = 1, "false"
	}
	observer := d.observers[at].Load()
	if observer == nil {
		created := d.vec.WithLabelValues(append(d.labels[:len(d.labels):len(d.labels)], success)...)
		observer = &created
		d.observers[at].Store(observer)
	}
	(*observer).Observe(took.Seconds())
}

// method returns the counters of a method.
func (m *metrics) method(kind, service, name string) *methodCounters {
	c := m.calls.add(kind, service, name)
	if m.handling != nil {
		c.handling = m.handling.WithLabelValues(kind, service, name)
	}
	return c
}

// countClient counts a request under its client's API version.
func (m *metrics) countClient(kind, version string) {
	m.clients.counter(m.requests, kind, version).Inc()
}

// versionCounters caches the counters for client versions. Clients choose the version string, so
// only a bounded number of versions get their own series and the rest share one.
type versionCounters struct {
	known atomic.Pointer[map[clientKey]prometheus.Counter]
	mu    sync.Mutex // held while known is replaced
}

type clientKey struct{ kind, version string }

const (
	maxVersions     = 64
	maxVersionBytes = 32
)

func (c *versionCounters) counter(vec *prometheus.CounterVec, kind, version string) prometheus.Counter {
	key := clientKey{kind, version}
	if known := c.known.Load(); known != nil {
		if counter, ok := (*known)[key]; ok {
			return counter
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	next := map[clientKey]prometheus.Counter{}
	if known := c.known.Load(); known != nil {
		maps.Copy(next, *known)
	}
	if len(next) >= maxVersions || len(version) > maxVersionBytes {
		return vec.WithLabelValues(kind, "other")
	}
	if _, ok := next[key]; !ok {
		next[key] = vec.WithLabelValues(kind, version)
		c.known.Store(&next)
	}
	return next[key]
}

// methodCounters holds the counters of one method.
type methodCounters struct {
	kind, service, name     string
	started, received, sent atomic.Uint64
	codes                   [codes.Unauthenticated + 1]atomic.Uint64
	handling                prometheus.Observer // may be nil
}

// done counts a completed RPC.
func (c *methodCounters) done(err error, began time.Time) {
	code := codeOf(err)
	if int(code) >= len(c.codes) {
		code = codes.Unknown
	}
	c.codes[code].Add(1)
	if c.handling != nil {
		c.handling.Observe(time.Since(began).Seconds())
	}
}

// callCounters exports the counters of all methods. As in etcd, every method appears with every
// status code even before its first call. That is about a thousand series, so they are created at
// the first scrape rather than at startup.
type callCounters struct {
	started, handled, received, sent *prometheus.Desc

	created *timestamppb.Timestamp
	mu      sync.Mutex        // guards the following fields
	fresh   []*methodCounters // methods whose series have not been created yet
	series  []*callSeries
}

func newCallCounters() *callCounters {
	desc := func(name, help string, more ...string) *prometheus.Desc {
		return prometheus.NewDesc("grpc_server_"+name, help, append([]string{"grpc_type", "grpc_service", "grpc_method"}, more...), nil)
	}
	return &callCounters{
		started:  desc("started_total", "RPCs started on the server."),
		handled:  desc("handled_total", "RPCs completed on the server, whether they succeeded or failed.", "grpc_code"),
		received: desc("msg_received_total", "Messages received by the server."),
		sent:     desc("msg_sent_total", "Messages sent by the server."),
		created:  timestamppb.Now(),
	}
}

// add registers a method and returns its counters.
func (c *callCounters) add(kind, service, name string) *methodCounters {
	method := &methodCounters{kind: kind, service: service, name: name}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.fresh = append(c.fresh, method)
	return method
}

// Describe implements prometheus.Collector.
func (c *callCounters) Describe(to chan<- *prometheus.Desc) {
	for _, desc := range []*prometheus.Desc{c.started, c.handled, c.received, c.sent} {
		to <- desc
	}
}

// Collect implements prometheus.Collector.
func (c *callCounters) Collect(to chan<- prometheus.Metric) {
	for _, s := range c.all() {
		to <- s
	}
}

func (c *callCounters) all() []*callSeries {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.fresh) == 0 {
		return c.series
	}
	c.series = slices.Clone(c.series) // another scrape may be reading it
	// The series share their label pairs, so that a scrape finds them in the processor's cache.
	shared := map[[2]string]*dto.LabelPair{}
	for _, m := range c.fresh {
		add := func(desc *prometheus.Desc, value *atomic.Uint64, more ...string) {
			labels := prometheus.MakeLabelPairs(desc, append([]string{m.kind, m.service, m.name}, more...))
			for i, pair := range labels {
				key := [2]string{pair.GetName(), pair.GetValue()}
				labels[i] = cmp.Or(shared[key], pair)
				shared[key] = labels[i]
			}
			c.series = append(c.series, &callSeries{desc, labels, value, c.created})
		}
		add(c.started, &m.started)
		add(c.received, &m.received)
		add(c.sent, &m.sent)
		for code := range m.codes {
			add(c.handled, &m.codes[code], codes.Code(code).String())
		}
	}
	c.fresh = nil
	// The registry sorts the series at every scrape, which is quick if they are already in order.
	slices.SortFunc(c.series, func(a, b *callSeries) int {
		return slices.CompareFunc(a.labels, b.labels, func(a, b *dto.LabelPair) int { return cmp.Compare(a.GetValue(), b.GetValue()) })
	})
	return c.series
}

// callSeries exports one counter.
type callSeries struct {
	desc    *prometheus.Desc
	labels  []*dto.LabelPair
	value   *atomic.Uint64
	created *timestamppb.Timestamp
}

// Desc implements prometheus.Metric.
func (s *callSeries) Desc() *prometheus.Desc { return s.desc }

// Write implements prometheus.Metric.
func (s *callSeries) Write(to *dto.Metric) error {
	to.Label = s.labels
	to.Counter = &dto.Counter{Value: new(float64(s.value.Load())), CreatedTimestamp: s.created}
	return nil
}
