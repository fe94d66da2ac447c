package memlimit

import (
	"os"
	"runtime"
)

// GOMAXPROCS is raised after busyPolls consecutive polls have found all processors for expensive
// work in use. It is restored after idlePolls consecutive polls have found at least one of them
// free.
const busyPolls, idlePolls = 2, 50

// spareThreads is the number of extra threads while GOMAXPROCS is raised. With too few, the stages of a
// write wait for a thread. With too many, they wait for a CPU during each GC cycle, because the
// collector runs on every idle thread. Measure a change with the combined load of test/neighbours.
const spareThreads = 6

// Threads raises GOMAXPROCS above the number of processors while expensive work is running.
//
// Go's scheduler can make a runnable goroutine wait up to 10 ms behind such work or behind the
// garbage collector, and that can happen at every step of a request. The kernel, in contrast, runs
// a thread immediately when it wakes up. At other times, extra threads would only add overhead.
//
// Threads is not safe for concurrent use.
type Threads struct {
	processors int // 0 if GOMAXPROCS is left alone
	raised     bool
	polls      int // consecutive polls that favor a change
}

// NewThreads returns a Threads. It does nothing if the operator or a CPU quota has set GOMAXPROCS to
// differ from the number of processors. It also does nothing under a small memory limit, which has no
// space for the allocation caches of additional threads.
func NewThreads(l Limit) Threads {
	isSmall := l.Heap > 0 && l.Heap < fullBuffersHeapBytes
	if n := runtime.NumCPU(); runtime.GOMAXPROCS(0) == n && !isSmall {
		return Threads{processors: n}
	}
	return Threads{}
}

// Adapt must be called periodically. busy reports whether all processors for expensive work are in
// use.
func (t *Threads) Adapt(busy bool) {
	t.polls++
	if busy == t.raised || t.processors == 0 {
		t.polls = 0
	}
	switch {
	case t.raised && t.polls >= idlePolls:
		t.Restore()
	case !t.raised && t.polls >= busyPolls:
		t.raised = true
		t.polls = 0
		runtime.GOMAXPROCS(t.processors + t.processors/4 + spareThreads) // The garbage collector uses a quarter of GOMAXPROCS.
	}
}

// Restore resets GOMAXPROCS if Adapt has raised it.
func (t *Threads) Restore() {
	switch {
	case !t.raised:
	case os.Getenv("GOMAXPROCS") == "":
		runtime.SetDefaultGOMAXPROCS() // The default tracks a CPU quota that is set later.
	default:
		runtime.GOMAXPROCS(t.processors)
	}
	t.raised = false
	t.polls = 0
}
