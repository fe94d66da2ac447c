package toolchain

// An edit changes one place in a file of the standard library or of kvd.
type edit struct {
	file string // relative to GOROOT/src, or to the repository
	// function limits the edit to one function or method. If it is empty, the edit applies to the
	// whole file.
	function string
	// old is replaced wherever it occurs, and must occur. If it is empty, the text is inserted at
	// the start of the function.
	old, text string
}

func prologue(file, function, text string) edit {
	return edit{file: file, function: function, text: text}
}

// after inserts text after anchor.
func after(file, function, anchor, text string) edit {
	return edit{file, function, anchor, anchor + text}
}

// schedulerEdits connect Go's scheduler, timers and random numbers to _std/runtime.
func schedulerEdits() []edit {
	const proc, time, types = "runtime/proc.go", "runtime/time.go", "runtime/runtime2.go"
	return []edit{
		after(types, "", "bubble  *synctestBubble",
			"; simProcess *SimProcess; simRandom simRandom; simStack stack; simLocks, simLocksAt int64"),
		after(proc, "newproc1", "newg.bubble = callergp.bubble", "; simInherit(newg, callergp)"),
		after(proc, "gdestroy", "gp.bubble = nil", "; gp.simProcess = nil"),
		prologue(proc, "runqput", "if simEnqueue(gp) { return }"),
		prologue(proc, "gosched_m", "if gp == sim.current.ptr() && gp.bubble != nil { simYield(gp) }"),
		after(proc, "goexit0", "gdestroy(gp)", "; simRelease(gp)"),
		{
			proc, "park_m", "\tschedule()",
			"if bubble != nil && gp.waitreason.isIdleInSynctest() { simRelease(gp) }; schedule()",
		},
		{
			"runtime/coro.go", "coroswitch_m", "gogo(&gnext.sched)",
			"if bubble != nil { sim.current.set(gnext) }; gogo(&gnext.sched)",
		},

		// Time must advance while a goroutine waits for a lock, because the holder may be waiting for
		// a slow disk.
		after(types, "", "var isIdleInSynctest = [len(waitReasonStrings)]bool{", "waitReasonSyncMutexLock: true, "+
			"waitReasonSyncRWMutexRLock: true, waitReasonSyncRWMutexLock: true, waitReasonSyncWaitGroupWait: true, "+
			"waitReasonChanReceive: true, waitReasonChanSend: true, waitReasonSelect: true,"),
		{"runtime/sema.go", "poll_runtime_Semacquire", "waitReasonSemacquire", "waitReasonSyncMutexLock"},
		{"runtime/sema.go", "internal_sync_nanotime", "nanotime()", "time_runtimeNano()"},
		prologue("sync/mutex.go", "Lock", "beforeLock()"),

		prologue(time, "time_runtimeNow", "if getg().bubble != nil { return simNow() }"),
		after(time, "", "type timer struct {", "simProcess *SimProcess"),
		after(time, "newTimer", "t.isFake = true", "; t.simProcess = getg().simProcess"),
		prologue(time, "unlockAndRun", "if t.simProcess != nil && t.simProcess.dead { t.period = 0 }"),
		{
			time, "unlockAndRun", "\tf(arg, seq, delay)",
			"getg().simProcess = t.simProcess; f(arg, seq, delay); getg().simProcess = nil",
		},

		prologue("runtime/rand.go", "randinit", "startupRand = simStartupRand[:]"),
		prologue("runtime/rand.go", "rand", "if simScheduled() { return getg().simRandom.next() }"),
		prologue("runtime/rand.go", "cheaprand", "if simScheduled() { return uint32(sim.cheapRandom.next()) }"),
		prologue("runtime/rand.go", "cheaprandu64", "if simScheduled() { return sim.cheapRandom.next() }"),
		{"runtime/select.go", "selectgo", "cheaprandn(", "simRandn("},
		{time, "", "t.rand = cheaprand()", "t.rand = uint32(sim.random.next())"},
	}
}

// isolationEdits keep a simulated process from changing the settings of the real one, and keep the
// garbage collector's timing from affecting a run.
func isolationEdits() []edit {
	const garbage = "runtime/debug/garbage.go"
	return []edit{
		prologue("runtime/debug.go", "GOMAXPROCS", "if Simulated() { return 1 }"),
		prologue("runtime/debug.go", "SetDefaultGOMAXPROCS", "if Simulated() { return }"),
		prologue("runtime/debug.go", "NumCPU", "if Simulated() { return 1 }"),
		prologue("runtime/proc.go", "LockOSThread", "if Simulated() { return }"),
		prologue("runtime/proc.go", "UnlockOSThread", "if Simulated() { return }"),
		prologue("runtime/mgc.go", "GC", "if Simulated() { return }"),
		prologue(garbage, "FreeOSMemory", "if runtime.Simulated() { return }"),
		prologue(garbage, "SetGCPercent", "if runtime.Simulated() { return 100 }"),
		prologue(garbage, "SetMemoryLimit", "if runtime.Simulated() { return 1<<63 - 1 }"),
		prologue("runtime/mfinal.go", "SetFinalizer", "if Simulated() { return }"),
		prologue("runtime/mcleanup.go", "AddCleanup", "if Simulated() { return Cleanup{} }"),
		prologue("runtime/metrics/sample.go", "Read", "if runtime.Simulated() { defer clearCounts(m) }"),
		{"runtime/metrics/sample.go", "", `_ "runtime"`, `"runtime"`},
		{"sync/pool.go", "init", "runtime_registerPoolCleanup(poolCleanup)", ""},
	}
}

// kernelEdits send everything that a simulated process asks of the operating system to its kernel.
func kernelEdits() []edit {
	const calls, env, signal = "syscall/syscall_linux.go", "syscall/env_unix.go", "os/signal/signal.go"
	const poll, lookup, devices = "internal/poll/fd_poll_runtime.go", "net/lookup_unix.go", "net/interface_linux.go"
	const signals = "if p, ok := runtime.SimKernelOfCaller().(interface{ Notify(chan<- os.Signal, ...os.Signal) }); ok "
	return []edit{
		prologue(calls, "Syscall", "if runtime.Simulated() { return simulatedSyscall(trap, a1, a2, a3, 0, 0, 0) }"),
		prologue(calls, "Syscall6", "if runtime.Simulated() { return simulatedSyscall(trap, a1, a2, a3, a4, a5, a6) }"),
		prologue(calls, "RawSyscall6", "if runtime.Simulated() { return simulatedSyscall(trap, a1, a2, a3, a4, a5, a6) }"),
		{"syscall/zsyscall_linux_" + architecture + ".go", "", "rawSyscallNoError(", "maybeSimulatedNoError("},
		prologue("os/proc.go", "Exit",
			"if runtime.Simulated() { syscall.Syscall(syscall.SYS_EXIT_GROUP, uintptr(code), 0, 0) }"),
		prologue("syscall/exec_unix.go", "forkExec",
			"if p := simulated(); p != nil { return p.ForkExec(argv0, argv, attr.Env, attr.Files) }"),
		prologue(env, "Getenv", "if p := simulated(); p != nil { return p.Getenv(key) }"),
		prologue(env, "Unsetenv", "if p := simulated(); p != nil { p.Unsetenv(key); return nil }"),
		prologue(env, "Environ", "if p := simulated(); p != nil { return p.Environ() }"),

		after(signal, "", `"os"`, `; "runtime"`),
		prologue(signal, "Notify", signals+"{ p.Notify(c, sig...); return }"),
		prologue(signal, "Stop", signals+"{ p.Notify(c); return }"),

		{poll, "init", "runtime_pollOpen(", "poller().PollOpen("},
		{poll, "close", "runtime_pollClose(", "poller().PollClose("},
		{poll, "evict", "runtime_pollUnblock(", "poller().PollUnblock("},
		{poll, "prepare", "runtime_pollReset(", "poller().PollReset("},
		{poll, "wait", "runtime_pollWait(", "poller().PollWait("},
		{poll, "setDeadlineImpl", "runtime_pollSetDeadline(", "poller().PollSetDeadline("},

		{
			"net/lookup.go", "lookupIPAddr", "trace, _ :=",
			"if simulated() != nil { return simulatedLookupIPAddr(ctx, host) }; trace, _ :=",
		},
		prologue(lookup, "lookupHost", "if h := simulated(); h != nil { return h.LookupHost(ctx, host) }"),
		prologue(lookup, "lookupAddr", `if simulated() != nil { return nil, newDNSError(errNoSuchHost, addr, "") }`),
		prologue(devices, "interfaceTable", "if simulated() != nil { return simulatedInterfaces(ifindex), nil }"),
		prologue(devices, "interfaceAddrTable", "if h := simulated(); h != nil { return h.InterfaceAddrs(ifi), nil }"),
	}
}

// probeEdits are the only changes to kvd itself. They show the checks each Raft message before TLS hides
// it, and let a plan choose WAL segments that are small enough to fill.
func probeEdits() []edit {
	const transport, wal = "internal/replica/peer/transport.go", "internal/storage/wal/wal.go"
	const probe = "simruntime.SimKernelOfCaller().(interface{ Probe(any) }).Probe"
	return []edit{
		after(transport, "", "import (", `simruntime "runtime"`),
		prologue(transport, "Send", "for _, m := range ms { "+probe+"(m) }"),
		prologue(transport, "SendSnapshot", probe+"(m)"),
		after(wal, "", "import (", `simruntime "runtime"`),
		prologue(wal, "complete", probe+"(o)"),
	}
}
