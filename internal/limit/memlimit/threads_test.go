package memlimit

import (
	"fmt"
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

func TestGOMAXPROCSIsNotRaisedUnderASmallMemoryLimit(t *testing.T) {
	t.Setenv("GOMAXPROCS", fmt.Sprint(runtime.NumCPU()))
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(runtime.NumCPU()))
	for heap, want := range map[int64]bool{0: true, 96 * mib: false, 383 * mib: false, 384 * mib: true} {
		threads := NewThreads(Limit{Heap: heap})
		for range busyPolls {
			threads.Adapt(true)
		}
		if raised := runtime.GOMAXPROCS(0) > runtime.NumCPU(); raised != want {
			t.Errorf("with a heap limit of %d bytes, GOMAXPROCS is %d", heap, runtime.GOMAXPROCS(0))
		}
		threads.Restore()
	}
}
