package syscall

import "runtime"

// simulatedProcess is what this package needs from a simulated process besides system calls.
type simulatedProcess interface {
	Environ() []string
	Getenv(key string) (value string, found bool)
	Unsetenv(key string)
	ForkExec(path string, args, env []string, files []uintptr) (pid int, err error)
}

func simulated() simulatedProcess {
	p, _ := runtime.SimKernelOfCaller().(simulatedProcess)
	return p
}

//go:nosplit
func simulatedSyscall(trap, a1, a2, a3, a4, a5, a6 uintptr) (r1, r2 uintptr, err Errno) {
	r1, errno := runtime.SimSyscall(trap, a1, a2, a3, a4, a5, a6)
	return r1, 0, Errno(errno)
}

// maybeSimulatedNoError makes a system call that cannot fail.
func maybeSimulatedNoError(trap, a1, a2, a3 uintptr) (r1, r2 uintptr) {
	if runtime.Simulated() {
		r1, _ = runtime.SimSyscall(trap, a1, a2, a3, 0, 0, 0)
		return r1, 0
	}
	return rawSyscallNoError(trap, a1, a2, a3)
}
