package api

import (
	"context"
	"encoding/json"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"kvd/internal/api/usage"
	"kvd/internal/state/member"
	"kvd/internal/transport/rpc"
)

// callers returns the usage of all callers, busiest first.
func (as *accounts) callers() []usage.Caller {
	callers := []usage.Caller{}
	as.each(func(a *account) {
		callers = append(callers, usage.Caller{
			User:          a.user,
			Host:          a.host,
			Calls:         a.calls.Load(),
			ReceivedBytes: a.received.Load(),
			SentBytes:     a.sent.Load(),
			BusySeconds:   time.Duration(a.busy.Load()).Seconds(),
			Connections:   a.connections.Load(),
			Watches:       a.watchers.Load(),
			Leases:        a.leases.Load(),
			Rejected:      a.rejected.Load(),
			MemoryBytes:   a.Bytes() + a.watcherCost.Load()*WatcherBytes,
		})
	})
	usage.Sort(callers)
	return callers
}

func (as *accounts) report(of member.ID) usage.Report {
	return usage.Report{Member: of.String(), Seconds: time.Since(as.since).Seconds(), Callers: as.callers()}
}

func registerUsage(d *dispatcher) {
	unary(d, rpc.Usage, decodeProto[emptypb.Empty], func(context.Context, *emptypb.Empty, []byte) (any, error) {
		report, err := d.commands.usageReport()
		if err != nil {
			return nil, err
		}
		encoded, err := json.Marshal(report)
		return wrapperspb.Bytes(encoded), err
	})
}

// callerMetrics exports the accounts of the busiest callers.
type callerMetrics struct {
	accounts   *accounts
	maxCallers int
	families   []callerFamily
}

type callerFamily struct {
	desc  *prometheus.Desc
	kind  prometheus.ValueType
	value func(usage.Caller) float64
}

func newCallerMetrics(all *accounts, maxCallers int) *callerMetrics {
	m := &callerMetrics{accounts: all, maxCallers: maxCallers}
	add := func(name, help string, value func(usage.Caller) float64) {
		kind := prometheus.GaugeValue
		if strings.HasSuffix(name, "_total") {
			kind = prometheus.CounterValue
		}
		m.families = append(m.families, callerFamily{prometheus.NewDesc(name, help, []string{"user", "host"}, nil), kind, value})
	}
	add("kvd_caller_calls_total", "Requests from the caller, including stream messages.",
		func(c usage.Caller) float64 { return float64(c.Calls) })
	add("kvd_caller_received_bytes_total", "Bytes received from the caller.",
		func(c usage.Caller) float64 { return float64(c.ReceivedBytes) })
	add("kvd_caller_sent_bytes_total", "Bytes sent to the caller.",
		func(c usage.Caller) float64 { return float64(c.SentBytes) })
	add("kvd_caller_busy_seconds_total", "Time spent serving the caller's requests and applying its writes.",
		func(c usage.Caller) float64 { return c.BusySeconds })
	add("kvd_caller_connections", "Open gRPC connections of the caller.",
		func(c usage.Caller) float64 { return float64(c.Connections) })
	add("kvd_caller_watchers", "Active watchers of the caller.",
		func(c usage.Caller) float64 { return float64(c.Watches) })
	add("kvd_caller_leases", "Active leases that this member has granted to the caller.",
		func(c usage.Caller) float64 { return float64(c.Leases) })
	add("kvd_caller_memory_bytes", "Memory used by the caller's requests, responses and watchers.",
		func(c usage.Caller) float64 { return float64(c.MemoryBytes) })
	return m
}

// Describe implements prometheus.Collector.
func (m *callerMetrics) Describe(to chan<- *prometheus.Desc) {
	for _, f := range m.families {
		to <- f.desc
	}
}

// Collect implements prometheus.Collector.
func (m *callerMetrics) Collect(to chan<- prometheus.Metric) {
	callers := m.accounts.callers()
	for _, c := range callers[:min(len(callers), m.maxCallers)] {
		for _, f := range m.families {
			// Names that are not valid UTF-8 are skipped.
			if series, err := prometheus.NewConstMetric(f.desc, f.kind, f.value(c), c.User, c.Host); err == nil {
				to <- series
			}
		}
	}
}
