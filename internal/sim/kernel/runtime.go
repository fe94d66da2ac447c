//go:build simulator

package kernel

import "runtime"

// EditedRuntime starts the seeded scheduler in the caller's synctest bubble, and returns the
// functions that exist only in the runtime that package toolchain builds.
func EditedRuntime(seed uint64) Runtime {
	runtime.SimStart(seed)
	return Runtime{
		NewThreads: func(p *Process) Threads { return runtime.NewSimProcess(p) },
		Pointer:    runtime.SimPointer,
		Outside:    runtime.SimOutside,
	}
}
