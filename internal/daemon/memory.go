package daemon

import (
	"cmp"
	"log/slog"
	"math"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/api"
	"kvd/internal/base/metric"
	"kvd/internal/base/threshold"
	"kvd/internal/limit/admission"
	"kvd/internal/limit/memlimit"
)

// valueCache returns the size limit of the value cache, in bytes.
func (s *settings) valueCache() int64 {
	explicit := s.config.Given("value-cache-bytes")
	return s.limit.ForBuffers().OptionBudget(explicit, s.config.Store.ValueCacheBytes, memlimit.ValueCacheDivisor)
}

// rangeMemory returns the memory budget for Range responses, in bytes.
func (s *settings) rangeMemory() int64 {
	return s.limit.OptionBudget(s.config.Given("range-memory-bytes"), s.config.Limits.RangeBytes, memlimit.RangesDivisor)
}

// availableRangeBytes returns a function that reports how much of rangeMemory is currently available. Unless
// the operator has set range-memory-bytes, the available amount shrinks to a quarter as the index
// grows from half of its quota to the full quota. What the Raft log uses beyond its own budget counts like
// the index; see sendingBytes.
func (s *settings) availableRangeBytes() func() int64 {
	budget := s.rangeMemory()
	heap := s.limit.Heap
	if heap == 0 || s.config.Given("range-memory-bytes") {
		return func() int64 { return budget }
	}
	logBudget := int64(s.catchupBytes())
	return func() int64 {
		used := s.indexBytes.Load() + max(s.logBytes.Load()-logBudget, 0)
		unused := max(heap/memlimit.IndexDivisor-used, 0)
		return min(budget, heap/memlimit.MinRangesDivisor+unused/4*3)
	}
}

// indexQuota returns the memory quota for the keys and their history, in bytes, or 0 if there is
// none.
func (s *settings) indexQuota() int64 {
	return max(cmp.Or(s.config.Store.IndexQuotaBytes, s.capacity.IndexQuota(s.limit)), 0)
}

// indexCeiling returns how large the index may grow while deleted keys await compaction, in bytes,
// or 0 if there is no limit.
func (s *settings) indexCeiling() int64 {
	quota := s.indexQuota()
	if quota == 0 {
		return 0
	}
	return max(min(cmp.Or(s.limit.Heap, math.MaxInt64), cmp.Or(s.capacity.MaxUsage, math.MaxInt64)), quota+quota/4)
}

// packAbove returns the number of keys above which inactive keys are packed. It is lower under a
// small memory limit, where the default number of unpacked keys would fill the quota.
func (s *settings) packAbove() int {
	const (
		defaultKeys      = threshold.PackAbove
		unpackedKeyBytes = 192
		unpackedDivisor  = 8
	)
	return int(s.limit.Budget(defaultKeys*unpackedKeyBytes, unpackedDivisor) / unpackedKeyBytes)
}

// largeRevision returns the size above which the events of one revision are charged to the Range
// budget, or 0 if they never are.
func (s *settings) largeRevision() int {
	if s.limit.Heap == 0 {
		return 0
	}
	return int(s.limit.ForBuffers().Budget(threshold.LargeRevisionBytes, 3*memlimit.WatchDivisor))
}

// backupSegmentBytes returns the size limit of a backup segment. Each target has its own buffers, so
// the targets divide the budget. Segments are uploaded one at a time, so their size limits the rate of
// the backup. Each target therefore gets at least the size that a single target gets under the smallest limit.
func (s *settings) backupSegmentBytes() int {
	const minBytes = memlimit.MinHeapBytes / memlimit.SegmentDivisor
	targets := int64(max(len(s.config.Backup.Targets), 1))
	return int(max(s.limit.Budget(8<<20, memlimit.SegmentDivisor*targets), minBytes))
}

// maxWatchers returns the limit on watchers, or 0 if there is none. The default is the number that
// fits in a sixteenth of the heap.
func (s *settings) maxWatchers() int64 {
	return max(cmp.Or(int64(s.config.Limits.Watchers), s.limit.Heap/16/api.WatcherBytes), 0)
}

// maxLeases is like maxWatchers, for leases.
func (s *settings) maxLeases() int64 {
	return max(cmp.Or(int64(s.config.Limits.Leases), s.limit.Heap/16/api.LeaseBytes), 0)
}

// logLimit logs the detected memory limit and the budgets derived from it.
func (s *settings) logLimit(log *slog.Logger) {
	if l := s.limit; l.Bytes > 0 {
		log.Info("memory is limited", "limit", l.Bytes, "from", l.From, "heap", l.Heap,
			"value-cache-bytes", s.valueCache(), "range-memory-bytes", s.rangeMemory(), "quota-index-bytes", s.indexQuota(),
			"max-watchers", s.maxWatchers(), "max-leases", s.maxLeases())
	}
	if l := s.limit; l.Heap > 0 && l.Heap < memlimit.MinHeapBytes {
		log.Warn("the memory limit is too small for kvd's budgets; raise it to 128 MiB or more, or GOMEMLIMIT to 96 MiB or more",
			"limit", l.Bytes, "from", l.From)
	}
}

// catchupBytes returns the memory limit for the Raft log entries that are retained after a
// snapshot, so that slow followers can catch up. There is no limit if the operator has set the
// number of entries explicitly.
func (s *settings) catchupBytes() int {
	if s.config.Given("snapshot-catchup-entries") {
		return math.MaxInt
	}
	return int(s.limit.ForBuffers().Budget(512<<20, memlimit.RaftLogDivisor))
}

// walLoadBytes returns the memory limit for the entries that are loaded from the WAL at startup. It is
// twice the Raft log's budget, so it normally takes a stall of the database to exceed it.
func (s *settings) walLoadBytes() int {
	return 2 * int(s.limit.ForBuffers().Budget(512<<20, memlimit.RaftLogDivisor))
}

// sendingBytes returns a function that reports the memory limit for the Raft log entries that are kept
// while a snapshot is sent, or nil if the log has no memory limit. In addition to the log's budget, these
// entries get what the index leaves unused of its share.
func (s *settings) sendingBytes() func() int64 {
	if s.limit.Heap == 0 || s.config.Given("snapshot-catchup-entries") {
		return nil
	}
	budget := int64(s.catchupBytes())
	return func() int64 { return budget + max(s.limit.Heap/memlimit.IndexDivisor-s.indexBytes.Load(), 0) }
}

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
	extra := s.limit.ForBuffers().Budget(min(max(s.rangeMemory()/2, 16<<20), 64<<20), memlimit.ResponsesDivisor)
	return admission.ResponseLimits{Bytes: func() int64 { return available() + extra }, From: "a little more than range-memory-bytes"}
}
