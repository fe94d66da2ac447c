package runtime

import (
	"math/bits"
	"unsafe"
)

// This file adds processes and a seeded scheduler to a synctest bubble.
//
// At most one goroutine of the bubble, sim.current, is known to Go's own scheduler. It keeps that
// role until it blocks, yields or exits, even if the garbage collector preempts it. All other
// runnable goroutines wait in sim.runnable, and a seeded generator picks the next one. The order
// of goroutines therefore does not depend on real time.
//
// The program must run with GOMAXPROCS=1, because nothing here takes a lock.
var sim struct {
	bubble   *synctestBubble // nil until SimStart
	current  guintptr
	runnable [1 << 16]guintptr
	count    uint64 // of the goroutines in runnable
	random   simRandom
	// cheapRandom serves the runtime itself, which allocates some caches at random. Memory addresses
	// would otherwise differ between replays.
	cheapRandom simRandom
}

// simStartupRand replaces the kernel's random bytes, which seed the hash functions of maps.
var simStartupRand = [16]byte{1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16}

// simRandom is the state of a wyrand generator.
type simRandom uint64

//go:nosplit
func (r *simRandom) next() uint64 {
	*r += 0xa0761d6478bd642f
	high, low := bits.Mul64(uint64(*r), uint64(*r)^0xe7037ed1a0b428db)
	return high ^ low
}

// SimStart takes over the scheduling of the caller's bubble, which must have no other runnable
// goroutine.
func SimStart(seed uint64) {
	if gomaxprocs != 1 {
		throw("the simulator needs GOMAXPROCS=1")
	}
	gp := getg()
	sim.bubble = gp.bubble
	sim.random = simRandom(seed)
	sim.current.set(gp)
	gp.simRandom = simRandom(sim.random.next())
}

// SimKernel handles the system calls of one process.
type SimKernel interface {
	Syscall(trap uintptr, args [6]uintptr) (result, errno uintptr)
}

// SimProcess is a group of goroutines. A goroutine belongs to the process of the goroutine that
// started it, or that created its timer.
type SimProcess struct {
	kernel      SimKernel
	clockOffset int64  // added to the wall clock, in nanoseconds
	holdPercent uint64 // the chance that a runnable goroutine is held
	held        gQueue
	dead        bool
}

// NewSimProcess returns a process without goroutines.
func NewSimProcess(kernel SimKernel) *SimProcess { return &SimProcess{kernel: kernel} }

// Enter makes the calling goroutine a part of the process.
func (p *SimProcess) Enter() {
	getg().simProcess = p
	Gosched() // The process may be paused or dead by now.
}

// SetClockOffset sets the difference between the process's wall clock and the bubble's.
func (p *SimProcess) SetClockOffset(nanoseconds int64) { p.clockOffset = nanoseconds }

// Hold releases the goroutines that are held. From then on, a goroutine that is about to run is
// held with the given chance.
func (p *SimProcess) Hold(percent int) {
	if p.dead {
		return
	}
	p.holdPercent = uint64(percent)
	systemstack(func() {
		for !p.held.empty() {
			simCountRunning(1)
			simEnqueue(p.held.pop())
		}
	})
}

// Kill holds the process's goroutines forever. Deferred calls do not run.
func (p *SimProcess) Kill() {
	p.dead = true
	p.holdPercent = 100
}

// Simulated reports whether the calling goroutine belongs to a process.
//
//go:nosplit
func Simulated() bool { return getg().simProcess != nil }

// SimOutside calls f as if the calling goroutine belonged to no process.
func SimOutside(f func()) {
	gp := getg()
	p := gp.simProcess
	gp.simProcess = nil
	f()
	gp.simProcess = p
}

// SimKernelOfCaller returns the kernel of the calling goroutine's process, or nil.
func SimKernelOfCaller() any {
	if p := getg().simProcess; p != nil {
		return p.kernel
	}
	return nil
}

// SimSyscall passes a system call to the kernel of the calling goroutine's process.
//
// Arguments may be addresses on the caller's stack, which can move from here on. Its present
// bounds are recorded for SimPointer.
//
//go:nosplit
func SimSyscall(trap, a1, a2, a3, a4, a5, a6 uintptr) (result, errno uintptr) {
	gp := getg()
	gp.simStack = gp.stack
	return simSyscall(trap, a1, a2, a3, a4, a5, a6)
}

//go:noinline
func simSyscall(trap, a1, a2, a3, a4, a5, a6 uintptr) (result, errno uintptr) {
	return getg().simProcess.kernel.Syscall(trap, [6]uintptr{a1, a2, a3, a4, a5, a6})
}

// SimPointer converts an argument of the system call in progress to a pointer. The result may point
// to the stack, so it must not be stored in the heap.
//
//go:nosplit
func SimPointer(arg uintptr) unsafe.Pointer {
	gp := getg()
	if gp.simStack.lo <= arg && arg < gp.simStack.hi {
		arg += gp.stack.hi - gp.simStack.hi
	}
	return unsafe.Pointer(arg)
}

// SimBeforeLock is called before a mutex is locked, which is the only place where a goroutine can
// be preempted. That happens at random in a process that competes for a CPU, and always in a busy
// loop. Computing takes no simulated time, so such a loop would otherwise wait forever for a timer.
func SimBeforeLock() {
	const maxLocks, pause, preemptionOdds = 10_000, 100e6, 8
	if !Simulated() || !simScheduled() {
		return
	}
	gp := getg()
	if gp.simLocksAt != gp.bubble.now {
		gp.simLocksAt = gp.bubble.now
		gp.simLocks = 0
	}
	gp.simLocks++
	if gp.simLocks > maxLocks {
		timeSleep(pause)
	} else if gp.simProcess.holdPercent > 0 && gp.simRandom.next()%preemptionOdds == 0 {
		Gosched()
	}
}

// simScheduled reports whether the calling goroutine runs under the seeded scheduler.
//
//go:nosplit
func simScheduled() bool {
	gp := getg()
	return gp == sim.current.ptr() && gp.bubble != nil // The garbage collector clears gp.bubble.
}

// simInherit initializes a new goroutine.
func simInherit(child, parent *g) {
	child.simProcess = parent.simProcess
	child.simLocks = 0
	if parent.bubble == nil {
		child.simProcess = nil
	} else if parent == sim.current.ptr() {
		child.simRandom = simRandom(parent.simRandom.next())
	} else {
		child.simRandom = simRandom(sim.random.next())
	}
}

// simEnqueue takes a runnable goroutine from Go's scheduler, and reports whether it did.
func simEnqueue(gp *g) bool {
	if sim.bubble == nil || gp.bubble == nil || gp == sim.current.ptr() || gp == sim.bubble.root {
		return false
	}
	sim.runnable[sim.count].set(gp)
	sim.count++
	if sim.current == 0 {
		simDispatch()
	}
	return true
}

// simRelease picks the next goroutine if gp, which has stopped running, was the current one.
func simRelease(gp *g) {
	if gp == sim.current.ptr() {
		sim.current = 0
		simDispatch()
	}
}

// simYield lets the current goroutine compete with the other runnable ones. It does not return.
func simYield(gp *g) {
	casgstatus(gp, _Grunning, _Grunnable)
	dropg()
	sim.current = 0
	simEnqueue(gp)
	schedule()
}

// simDispatch hands a random runnable goroutine to Go's scheduler.
func simDispatch() {
	sim.bubble.incActive()
	for sim.count > 0 && sim.current == 0 {
		i := sim.random.next() % sim.count
		gp := sim.runnable[i].ptr()
		sim.count--
		sim.runnable[i] = sim.runnable[sim.count]
		if p := gp.simProcess; p != nil && p.holdPercent > 0 && sim.random.next()%100 < p.holdPercent {
			p.held.pushBack(gp)
			simCountRunning(-1) // Time advances while a goroutine is held.
			continue
		}
		sim.current.set(gp)
		runqput(getg().m.p.ptr(), gp, true)
	}
	sim.bubble.decActive()
}

func simCountRunning(delta int) {
	lock(&sim.bubble.mu)
	sim.bubble.running += delta
	unlock(&sim.bubble.mu)
}

// simNow returns the wall clock of the caller's process, and the bubble's clock as monotonic time.
func simNow() (sec int64, nsec int32, mono int64) {
	gp := getg()
	wall := gp.bubble.now
	if gp.simProcess != nil {
		wall += gp.simProcess.clockOffset
	}
	return wall / 1e9, int32(wall % 1e9), gp.bubble.now
}

// simRandn is cheaprandn with a seed.
func simRandn(n uint32) uint32 {
	if simScheduled() {
		return uint32(getg().simRandom.next() % uint64(n))
	}
	return cheaprandn(n)
}
