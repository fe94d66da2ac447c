package memlimit

import (
	"runtime"
	"testing"
)

func TestGOMAXPROCSIsRaisedDuringExpensiveWork(t *testing.T) {
	t.Setenv("GOMAXPROCS", "2")
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(2))
	own, operators := &Threads{processors: 2}, &Threads{}
	for i, step := range []struct {
		threads     *Threads
		busy        bool
		polls, want int
	}{
		{operators, true, idlePolls, 2},
		{own, true, 1, 2},
		{own, false, 1, 2},
		{own, true, 1, 2},
		{own, true, 1, 2 + spareThreads},
		{own, false, idlePolls - 1, 2 + spareThreads},
		{own, true, 1, 2 + spareThreads},
		{own, false, idlePolls - 1, 2 + spareThreads},
		{own, false, 1, 2},
	} {
		for range step.polls {
			step.threads.Adapt(step.busy)
		}
		if got := runtime.GOMAXPROCS(0); got != step.want {
			t.Fatalf("step %d: %d threads, want %d", i, got, step.want)
		}
	}
}
