package memlimit

import (
	"bytes"
	"fmt"
	"os"
	"runtime"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/base/bounded"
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
// Threads also keeps the timer slack of the runtime's monitor thread raised; see RaiseTimerSlack.
//
// Threads is not safe for concurrent use.
type Threads struct {
	processors int // 0 if GOMAXPROCS is left alone
	raised     bool
	hasSlack   bool // RaiseTimerSlack has succeeded
	polls      int  // consecutive polls that favor a change
}

// NewThreads returns a Threads. It leaves GOMAXPROCS alone if the operator or a CPU quota has set it to
// differ from the number of processors. It does the same under a small memory limit, which has no
// space for the allocation caches of additional threads.
func NewThreads(l Limit) Threads {
	// With one processor, all goroutines wait during a sync until the monitor thread takes the processor back.
	t := Threads{hasSlack: runtime.GOMAXPROCS(0) > 1 && RaiseTimerSlack()}
	isSmall := l.Heap > 0 && l.Heap < fullBuffersHeapBytes
	if n := runtime.NumCPU(); runtime.GOMAXPROCS(0) == n && !isSmall {
		t.processors = n
	}
	return t
}

// Adapt must be called periodically. busy reports whether all processors for expensive work are in
// use.
func (t *Threads) Adapt(busy bool) {
	if t.hasSlack {
		restoreTimerSlack()
	}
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

// A thread's timer slack is how late the kernel may end its sleeps.
const (
	defaultSlack = 50 * time.Microsecond // Linux's default
	raisedSlack  = time.Millisecond
)

// RaiseTimerSlack raises the timer slack of all threads, and reports whether it did. It leaves alone a slack that the
// operator has set, and has no effect in a binary that uses cgo.
//
// Its target is the Go runtime's monitor thread, which wakes every 20 µs plus its slack while any goroutine runs or
// waits for the disk. Under light load, that causes nearly half of all context switches.
func RaiseTimerSlack() bool {
	current, err := unix.PrctlRetInt(unix.PR_GET_TIMERSLACK, 0, 0, 0, 0)
	// A member that has executed itself again may have inherited raisedSlack.
	if slack := time.Duration(current); err != nil || slack != defaultSlack && slack != raisedSlack {
		return false
	}
	if !canSignalAllThreads() { // AllThreadsSyscall would wait forever for a signal that was not queued.
		return false
	}
	_, _, errno := syscall.AllThreadsSyscall(unix.SYS_PRCTL, unix.PR_SET_TIMERSLACK, uintptr(raisedSlack), 0)
	return errno == 0
}

// canSignalAllThreads reports whether RLIMIT_SIGPENDING leaves ample room for a signal to each thread.
func canSignalAllThreads() bool {
	status, _ := bounded.ReadFile("/proc/self/status") // The scan fails if a sandbox hides the file.
	_, rest, _ := bytes.Cut(status, []byte("\nThreads:"))
	var threads, queued, limit uint64
	_, err := fmt.Sscanf(string(rest), "%d\nSigQ: %d/%d", &threads, &queued, &limit)
	return err == nil && queued+2*threads <= limit
}

// restoreTimerSlack undoes RaiseTimerSlack for the thread that calls it. The scheduler sleeps for microseconds before
// it steals a goroutine, so slack adds latency on every thread but the monitor's.
//
// An unprivileged thread can set only its own slack, and a new thread inherits its creator's. Periodic calls therefore
// reach the threads that are in use, and never the monitor thread, which runs no goroutines.
func restoreTimerSlack() {
	// A regular system call would wake the monitor thread. This one has succeeded before.
	_, _, _ = unix.RawSyscall(unix.SYS_PRCTL, unix.PR_SET_TIMERSLACK, uintptr(defaultSlack), 0)
}
