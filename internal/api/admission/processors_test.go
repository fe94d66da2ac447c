package admission

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestProcessorsKeepOneFreeAndBoundTheWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := NewProcessors(3)
		acquire := func(want time.Duration) (release func()) {
			t.Helper()
			began := time.Now()
			if release = p.Acquire(t.Context()); time.Since(began) != want {
				t.Errorf("it waits for %v, want %v", time.Since(began), want)
			}
			return release
		}
		acquire(0)
		time.AfterFunc(time.Millisecond, acquire(0))
		acquire(time.Millisecond)
		acquire(maxProcessorWait)() // This must not release another holder's processor.
		acquire(maxProcessorWait)
	})
}
