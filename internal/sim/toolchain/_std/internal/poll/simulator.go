package poll

import "runtime"

// simulatedPoller replaces the runtime's network poller for a simulated process. The methods have
// the contracts of the runtime_poll functions.
type simulatedPoller interface {
	PollOpen(fd uintptr) (ctx uintptr, errno int)
	PollClose(ctx uintptr)
	PollUnblock(ctx uintptr)
	PollReset(ctx uintptr, mode int) int
	PollWait(ctx uintptr, mode int) int
	PollSetDeadline(ctx uintptr, d int64, mode int)
}

// runtimePoller is the poller of all other goroutines.
type runtimePoller struct{}

func (runtimePoller) PollOpen(fd uintptr) (uintptr, int)  { return runtime_pollOpen(fd) }
func (runtimePoller) PollClose(ctx uintptr)               { runtime_pollClose(ctx) }
func (runtimePoller) PollUnblock(ctx uintptr)             { runtime_pollUnblock(ctx) }
func (runtimePoller) PollReset(ctx uintptr, mode int) int { return runtime_pollReset(ctx, mode) }
func (runtimePoller) PollWait(ctx uintptr, mode int) int  { return runtime_pollWait(ctx, mode) }
func (runtimePoller) PollSetDeadline(ctx uintptr, d int64, mode int) {
	runtime_pollSetDeadline(ctx, d, mode)
}

func poller() simulatedPoller {
	if p := runtime.SimKernelOfCaller(); p != nil {
		return p.(simulatedPoller)
	}
	return runtimePoller{}
}
