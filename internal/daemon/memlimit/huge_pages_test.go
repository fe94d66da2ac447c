package memlimit

import (
	"log/slog"
	"testing"

	"golang.org/x/sys/unix"

	"kvd/internal/testkit"
)

func TestHugePagesAreSuspendedOnlyWhileTheProcessIsIdle(t *testing.T) {
	disabled := func() int { return testkit.Value(unix.PrctlRetInt(unix.PR_GET_THP_DISABLE, 0, 0, 0, 0))(t) }
	defer unix.Prctl(unix.PR_SET_THP_DISABLE, uintptr(disabled()), 0, 0, 0)
	for _, byOperator := range []int{0, 1} {
		testkit.Must(t, unix.Prctl(unix.PR_SET_THP_DISABLE, uintptr(byOperator), 0, 0, 0))
		h := &HeapController{logger: slog.New(slog.DiscardHandler)}
		for range idleTime / tuneInterval {
			if disabled() != byOperator {
				t.Fatal("huge pages are suspended too early")
			}
			h.tune(heapState{})
		}
		if disabled() != 1 {
			t.Error("an idle process uses huge pages")
		}
		h.tune(heapState{allocated: 2 * idleBytes})
		if got := disabled(); got != byOperator {
			t.Errorf("the setting of a busy process is %d, want %d", got, byOperator)
		}
	}
}
