package memlimit

import (
	"cmp"
	"context"
	"log/slog"
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/base/clock"
)

const (
	// A GC cycle costs about markTime of CPU per MiB of live heap. The controller aims for GC to
	// take 1/gcTimeDivisor of the time.
	markTime      = 350 * time.Microsecond
	gcTimeDivisor = 200
	// The slack is the garbage allowed between GC cycles. It is at least minSlackBytes and at least
	// 1/minSlackDivisor of the live heap, because a burst can start before the next adjustment.
	minSlackBytes   = 10 << 20
	minSlackDivisor = 8
	// The slack may reach 3/4 of the live heap, which keeps the GC cost per request nearly
	// constant. That amount is capped at maxSlackBytes or 1/maxSlackDivisor of available memory,
	// whichever is larger. Regardless of the cap, the slack may reach maxSlackPercent of the part
	// of the live heap that contains pointers. Each of these limits leaves enough memory for an
	// index that has reached its quota.
	maxSlackBytes    = 160 << 20
	maxSlackDivisor  = 16
	maxSlackPercent  = 40
	tuneInterval     = time.Second
	rateDecayDivisor = 8      // allocRate decays by 1/rateDecayDivisor per tuneInterval
	loadingGCPercent = 10_000 // GOGC while loading; the first cycle runs at about 400 MiB
	loadedGCPercent  = 25     // GOGC right after loading, if the heap is below smallHeapBytes
	smallHeapBytes   = 400 << 20
	tinyHeapBytes    = 16 << 20 // collecting a smaller heap gains nothing
	maxGCPercent     = 400      // upper bound of GOGC, except while loading

	// idleTime is how long the process must be idle before it returns unused memory to the
	// operating system. That forces a GC cycle, which delays no request while the process is idle.
	idleTime = 30 * time.Second
	// idleBytes is the allocation per second up to which the process counts as idle. It allows for
	// heartbeats and health probes.
	idleBytes = 1 << 20
	// minReleaseBytes is the amount of unused memory that justifies a forced GC cycle.
	minReleaseBytes = 8 << 20

	// warnPercent is the percentage of the heap limit above which the live heap causes a warning.
	// Beyond it, the collector runs continuously and frees almost nothing.
	warnPercent = 80
)

// HeapController adjusts GOGC at run time and returns unused memory to the operating system.
//
// No fixed GOGC suits a database. Most of the heap is the long-lived index, so the default of 100
// doubles the memory of a large member even when it is idle, while a low value makes a busy member
// collect constantly. The controller therefore chooses the slack, which is the amount of garbage
// that may accumulate between GC cycles, from the recent allocation rate:
//
//	slack = allocation rate × duration of a GC cycle × gcTimeDivisor
//
// This keeps GC at about 0.5% of the time. gcPercent clamps the slack and converts it to a GOGC
// value. The allocation rate is a decaying maximum, so the slack grows immediately under a burst
// and shrinks gradually afterward.
//
// The controller has three phases:
//
//  1. Loading, between BeginLoad and EndLoad. Almost everything that is allocated stays live, so GC
//     is nearly disabled.
//  2. Settling, until the next tick. EndLoad sets a provisional GOGC, and the tick releases the
//     garbage of loading.
//  3. Steady state. Run adjusts GOGC on every tick and after every GC cycle. It releases unused
//     memory once per idle period, and warns if the live heap approaches the limit.
//
// If the operator has set GOGC or GOMEMLIMIT, the controller never changes GOGC, but it still
// releases memory and warns.
//
// The settings are global to the process, so there should be only one controller. BeginLoad and
// EndLoad may be called while Run is running; they communicate with Run only through the atomic
// flag h.loading. Run's goroutine owns the other mutable fields.
type HeapController struct {
	logger   *slog.Logger
	limit    Limit
	memory   uint64      // the smaller of the host's memory and the limit; 0 if unknown
	adaptive bool        // the operator has set neither GOGC nor GOMEMLIMIT
	loading  atomic.Bool // between BeginLoad and EndLoad

	settled   bool // a tick has run since loading, and released its garbage
	percent   int
	warned    bool   // the live heap is near the limit, and the warning has been logged
	allocated uint64 // cumulative allocation at the previous tick
	allocRate uint64 // decaying maximum of the bytes allocated per tuneInterval
	idleTicks int    // consecutive idle ticks
	released  bool   // the release for this idle period is done
	hugePages hugePages
}

// NewHeapController returns a controller, and sets the runtime's soft memory limit unless the
// operator has set GOMEMLIMIT.
func NewHeapController(l Limit, c Capacity, logger *slog.Logger) *HeapController {
	if l.Heap > 0 && !l.Explicit {
		debug.SetMemoryLimit(l.Heap)
	}
	h := &HeapController{
		logger:   logger,
		limit:    l,
		memory:   uint64(min(cmp.Or(l.Bytes, c.host), c.host)),
		adaptive: os.Getenv("GOGC") == "" && !l.Explicit,
	}
	if h.adaptive {
		debug.SetGCPercent(maxGCPercent) // Avoid a GC cycle during startup.
	}
	return h
}

// BeginLoad nearly disables GC while the database is loaded, because loading produces almost no
// garbage.
func (h *HeapController) BeginLoad() {
	h.loading.Store(true)
	if h.adaptive {
		debug.SetGCPercent(loadingGCPercent)
	}
}

// EndLoad ends the loading phase. Requests may arrive immediately, so a small heap gets a low GOGC
// until the next tick. A large heap is not collected yet, because that would delay the first
// responses. A tiny heap is not collected either, because such a member may be short-lived.
func (h *HeapController) EndLoad() {
	if held := readHeap().held; h.adaptive && held < smallHeapBytes {
		debug.SetGCPercent(gcPercentAfterLoad(held))
	}
	h.loading.Store(false)
}

// gcPercentAfterLoad returns the GOGC value to use right after loading.
func gcPercentAfterLoad(held uint64) int {
	if held < tinyHeapBytes {
		return maxGCPercent
	}
	return loadedGCPercent
}

// Run tunes the garbage collector until ctx is canceled.
func (h *HeapController) Run(ctx context.Context) error {
	tick := clock.NextPoll(tuneInterval)
	collected := make(chan struct{}, 1)
	signalCollections(ctx, collected)
	for {
		h.tune(readHeap())
		for due := false; !due; {
			select {
			case <-ctx.Done():
				return nil
			case <-tick:
				tick = clock.NextPoll(tuneInterval)
				due = true
			case <-collected: // The live heap may have grown tenfold since the last tick.
				h.adapt(readHeap())
			}
		}
	}
}

// signalCollections signals after each GC cycle until ctx is canceled. It detects a cycle through
// the finalizer of an unreferenced object.
func signalCollections(ctx context.Context, collected chan<- struct{}) {
	type unused struct{ _ *int }
	runtime.SetFinalizer(&unused{}, func(*unused) {
		if ctx.Err() != nil {
			return
		}
		select {
		case collected <- struct{}{}:
		default:
		}
		signalCollections(ctx, collected)
	})
}

// heapState holds the runtime's heap statistics, in bytes.
type heapState struct {
	live      uint64 // live heap after the last GC cycle
	scanned   uint64 // heap that contains pointers, whether live or allocated since that cycle
	allocated uint64 // cumulative allocation
	held      uint64 // heap memory that has not been returned to the operating system
}

func readHeap() heapState {
	s := []metrics.Sample{
		{Name: "/gc/heap/live:bytes"},
		{Name: "/gc/heap/allocs:bytes"},
		{Name: "/memory/classes/heap/objects:bytes"},
		{Name: "/memory/classes/heap/free:bytes"},
		{Name: "/memory/classes/heap/unused:bytes"},
		{Name: "/gc/scan/heap:bytes"},
	}
	metrics.Read(s)
	return heapState{
		live: s[0].Value.Uint64(), allocated: s[1].Value.Uint64(), scanned: s[5].Value.Uint64(),
		held: s[2].Value.Uint64() + s[3].Value.Uint64() + s[4].Value.Uint64(),
	}
}

// tune performs the work of one tick.
func (h *HeapController) tune(s heapState) {
	h.warn(s.live)
	newlyAllocated := s.allocated - h.allocated
	h.allocated = s.allocated
	if h.loading.Load() {
		return
	}
	h.allocRate = max(newlyAllocated, h.allocRate-h.allocRate/rateDecayDivisor)
	h.adapt(s)
	idle := h.idleLongEnough(s, newlyAllocated)
	if h.released {
		h.hugePages.suspend()
	} else {
		h.hugePages.resume()
	}
	if !h.settled && s.held >= tinyHeapBytes || idle {
		debug.FreeOSMemory()
	}
	h.settled = true
}

// adapt sets GOGC for the current heap size and allocation rate.
func (h *HeapController) adapt(s heapState) {
	if !h.adaptive || h.loading.Load() {
		return
	}
	// SetGCPercent briefly stops the world, so skip changes of less than 10%.
	if percent := gcPercent(s, h.allocRate, h.memory); max(percent, h.percent)*9 > min(percent, h.percent)*10 {
		debug.SetGCPercent(percent)
		h.percent = percent
	}
}

// idleLongEnough reports whether memory should be released now. It returns true at most once per
// idle period, and only if enough memory is unused.
func (h *HeapController) idleLongEnough(s heapState, newlyAllocated uint64) bool {
	if newlyAllocated > idleBytes*uint64(tuneInterval/time.Second) {
		h.idleTicks = 0
		h.released = false
		return false
	}
	h.idleTicks++
	if h.released || h.idleTicks < int(idleTime/tuneInterval) {
		return false
	}
	h.released = true
	return s.held > s.live+minReleaseBytes
}

// warn logs a warning when the live heap approaches the limit. It warns again only after the live
// heap has fallen well below the threshold and then exceeded it again.
func (h *HeapController) warn(live uint64) {
	if h.limit.Heap == 0 {
		return
	}
	threshold := uint64(h.limit.Heap) / 100 * warnPercent
	if h.warned && live < threshold/10*9 {
		h.warned = false
	}
	if live <= threshold || h.warned {
		return
	}
	h.warned = true
	h.logger.Warn("the memory limit is too small for the data: keys and their history use nearly all of it; "+
		"raise the limit, or keep less history (auto-compaction-retention)",
		"needed", live, "limit", h.limit.Bytes, "from", h.limit.From)
}

// gcPercent returns the GOGC value for an allocation rate of allocRate bytes per tuneInterval.
func gcPercent(s heapState, allocRate, memory uint64) int {
	live := s.live
	collection := float64(live) / (1 << 20) * markTime.Seconds()
	slack := uint64(float64(allocRate) / tuneInterval.Seconds() * collection * gcTimeDivisor)
	byLiveHeap := min(live/4*3, max(maxSlackBytes, memory/maxSlackDivisor))
	byScannedHeap := min(s.scanned, live) / 100 * maxSlackPercent
	slack = min(slack, max(byLiveHeap, byScannedHeap))
	slack = max(slack, minSlackBytes, live/minSlackDivisor)
	return int(min(slack*100/max(live, 1), maxGCPercent))
}

// hugePages suspends transparent huge pages while the process is idle. Otherwise the kernel's
// khugepaged merges the pages around the remaining objects into huge pages, and within minutes makes
// most of the released memory resident again. A busy process keeps huge pages, because they make
// lookups in a large index cheaper. The zero value is ready to use.
type hugePages struct{ suspended bool }

// suspend disables huge pages, unless the operator has already done so or the kernel does not allow it.
func (p *hugePages) suspend() {
	if p.suspended {
		return
	}
	disabled, err := unix.PrctlRetInt(unix.PR_GET_THP_DISABLE, 0, 0, 0, 0)
	if err == nil && disabled == 0 {
		p.suspended = unix.Prctl(unix.PR_SET_THP_DISABLE, 1, 0, 0, 0) == nil
	}
}

// resume undoes suspend.
func (p *hugePages) resume() {
	if p.suspended {
		p.suspended = unix.Prctl(unix.PR_SET_THP_DISABLE, 0, 0, 0, 0) != nil
	}
}
