package daemon

import (
	"log/slog"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/api/admission"
	"kvd/internal/base/metric"
	"kvd/internal/daemon/memlimit"
)

// initBudgets creates the memory budgets for client requests and responses and registers their metrics.
func (s *settings) initBudgets(unsent admission.ResponseLimits, log *slog.Logger, registry prometheus.Registerer) {
	f := metric.In(registry)
	stalled := f.Counter("kvd_connections_stalled_total",
		"Connections that were closed because the client stopped reading while unsent responses exceeded their memory budget.")
	unsent.Stalled = func(client string, waiting int) {
		stalled.Inc()
		log.Warn("closed a connection whose client is not reading its responses", "remote-addr", client,
			"unsent-bytes", waiting, "limit", unsent.Bytes(), "limit-from", unsent.From)
	}
	requests := admission.NewRequestBudget(s.limit.RequestLimits())
	responses := admission.NewResponseBudget(unsent)
	f.CounterFunc("kvd_unread_requests_ended_total",
		"Requests that were aborted while being received, because requests exceeded their memory budget.",
		requests.Aborted)
	f.GaugeFunc("kvd_request_memory_bytes",
		"Memory used by requests larger than 2 KiB that are being received, queued or executed, in bytes.", requests.Used)
	f.GaugeFunc("kvd_requests_waiting", "Number of requests waiting for memory.", requests.Waiting)
	f.GaugeFunc("kvd_answer_memory_bytes", "Memory used by responses that clients have not read yet, in bytes.", responses.Used)
	s.memory = admission.Memory{Requests: requests, Responses: responses}
}

// memberResponseLimits returns the memory budget for a member's unsent responses. It is larger than
// the Range budget, so that admitted Range requests cannot exceed it on their own.
func (s *settings) memberResponseLimits() admission.ResponseLimits {
	if s.rangeMemory() == 0 {
		return admission.ResponseLimits{}
	}
	available := s.availableRangeBytes()
	extra := s.limit.Budget(min(max(s.rangeMemory()/2, 16<<20), 64<<20), memlimit.ResponsesDivisor)
	return admission.ResponseLimits{Bytes: func() int64 { return available() + extra }, From: "a little more than range-memory-bytes"}
}
