// Package memlimit keeps the process within the memory that is available to it. It finds the limit
// (cgroups, GOMEMLIMIT, the host's memory), divides it among the consumers, and tunes the Go runtime.
package memlimit

import (
	"cmp"
	"math"
	"os"
	"runtime/debug"

	"kvd/internal/limit/admission"
)

// Limit describes the memory limit of the process.
type Limit struct {
	Bytes    int64  // for all memory charged to the process; 0 if no limit was found
	From     string // the file that sets the limit, or "GOMEMLIMIT"
	Heap     int64  // the Go runtime's part of Bytes; 0 if unlimited
	Explicit bool   // the operator has set GOMEMLIMIT, so the runtime already has a limit
}

const (
	// 1/nonHeapDivisor of a limit, up to maxNonHeapBytes, is left for memory that the runtime does
	// not count: socket buffers, and the mapped pages of the binary and the database.
	nonHeapDivisor  = 4
	maxNonHeapBytes = 1 << 30
	// MinHeapBytes is the smallest heap limit at which all budgets fit. It belongs to a limit of 128 MiB.
	MinHeapBytes = 96 << 20
	// fullBuffersHeapBytes is the smallest heap limit that ForBuffers does not reduce. It belongs to a limit of 512 MiB.
	fullBuffersHeapBytes = 384 << 20
	// unlimited is the value at or above which a limit means "no limit".
	unlimited = 1 << 60
)

// FindLimit determines the memory limit from the process's cgroups under root and from
// runtimeLimit, which is the result of RuntimeLimit.
func FindLimit(root string, runtimeLimit int64) Limit {
	var l Limit
	l.Bytes, l.From = lowestCgroupLimit(root)
	if l.Bytes > 0 {
		l.Heap = l.Bytes - min(l.Bytes/nonHeapDivisor, maxNonHeapBytes)
	}
	if runtimeLimit < unlimited {
		l.Explicit = true
		if l.Bytes == 0 || runtimeLimit < l.Heap {
			l.Bytes = runtimeLimit
			l.From = "GOMEMLIMIT"
			l.Heap = runtimeLimit
		}
	}
	return l
}

// RuntimeLimit returns the value of GOMEMLIMIT, or math.MaxInt64 if it is not set.
func RuntimeLimit() int64 {
	if os.Getenv("GOMEMLIMIT") == "" {
		return math.MaxInt64
	}
	return debug.SetMemoryLimit(-1)
}

// Budget returns the size of a budget: defaultBytes, but no more than 1/divisor of the heap limit.
func (l Limit) Budget(defaultBytes, divisor int64) int64 {
	if l.Heap == 0 {
		return defaultBytes
	}
	return max(min(defaultBytes, l.Heap/divisor), 1)
}

// ForBuffers returns the limit from which the budgets of queues, caches and other buffers are derived.
//
// The runtime and the program need about the same memory under every limit, so a small limit cannot
// give each consumer its usual fraction. The buffers make up the difference, because a full buffer
// mostly delays work, whereas the index quota and the range budget decide what a member can hold and
// serve at all. The reduction grows steadily from nothing at fullBuffersHeapBytes to a half at MinHeapBytes.
func (l Limit) ForBuffers() Limit {
	shortfall := max(fullBuffersHeapBytes-l.Heap, 0)
	reduction := shortfall * (MinHeapBytes / 2) / (fullBuffersHeapBytes - MinHeapBytes)
	l.Heap -= min(reduction, l.Heap/2)
	return l
}

// OptionBudget is like Budget, for the value of an option. It returns the value unchanged if the
// operator has set it explicitly or if it is 0.
func (l Limit) OptionBudget(explicit bool, value, divisor int64) int64 {
	if explicit || value == 0 {
		return value
	}
	return l.Budget(cmp.Or(value, math.MaxInt64), divisor)
}

// Under a memory limit, each consumer may use the heap limit divided by its divisor, and a buffer
// takes that limit from ForBuffers. From MinHeapBytes up, all budgets together fit into the limit, which
// TestAllBudgetsFitIntoTheLimit in package daemon verifies.
const (
	IndexDivisor      = 2
	RangesDivisor     = 4  // range responses, while the index is small
	MinRangesDivisor  = 16 // range responses, when the index is full
	ResponsesDivisor  = 32 // unsent responses, in addition to ranges
	ValueCacheDivisor = 16
	OpenCallsDivisor  = 16 // open requests, excluding their messages
	bufferedDivisor   = 12 // requests that are arriving or waiting
	requestsDivisor   = 32 // admitted requests
	QueueDivisor      = 12 // queued proposals; on a follower, entries from the leader
	RaftLogDivisor    = 16 // Raft log entries in memory
	PendingDivisor    = 32 // rows waiting to be flushed
	WatchDivisor      = 32 // events queued for watchers; bursts and the hub's queue may each add 50%
	RecentDivisor     = 64 // the newest revisions, kept for watchers that lag
	// SegmentDivisor gives the size of a backup segment. A segment, a merge of segments and a snapshot can be in
	// progress at once, and their entries, compressors and output then take up to twelve times that size.
	SegmentDivisor = 256
)

// RequestLimits returns the limits for the request budget.
func (l Limit) RequestLimits() admission.RequestLimits {
	buffers := l.ForBuffers()
	limits := admission.RequestLimits{
		Admitted:    buffers.Budget(16<<20, requestsDivisor),
		Buffered:    buffers.Budget(64<<20, bufferedDivisor),
		MaxBuffered: buffers.Budget(384<<20, bufferedDivisor),
		From:        "the built-in maximum",
	}
	if l.Heap > 0 {
		limits.From = "derived from the memory limit, which the operator can raise"
	}
	return limits
}

// ProxyResponseLimits returns the limits for a proxy's response budget.
func (l Limit) ProxyResponseLimits() admission.ResponseLimits {
	bytes := l.Budget(1<<30, 4) + l.Budget(64<<20, 16)
	return admission.ResponseLimits{
		Bytes: func() int64 { return bytes },
		From:  "derived from the proxy's memory limit, or the built-in maximum",
	}
}

// NonHeapBytes returns the memory outside the heap that corresponds to the heap limit.
func (l Limit) NonHeapBytes() int64 { return min(l.Heap/(nonHeapDivisor-1), maxNonHeapBytes) }
