package daemon

import (
	"context"
	"errors"
	"log/slog"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/testkit"
)

// manualPulse is a member whose Pulse returns only when the test sends a result.
type manualPulse struct{ moves chan error }

func (p manualPulse) Pulse(ctx context.Context) error {
	select {
	case err := <-p.moves:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

func TestWatchdogIsNotifiedOnlyOnProgress(t *testing.T) {
	manager, notifier := newManager(t)
	t.Setenv("WATCHDOG_USEC", strconv.Itoa(int(time.Second.Microseconds())))
	synctest.Test(t, func(t *testing.T) { // Time advances only while all goroutines are blocked.
		member := manualPulse{make(chan error, 1)}
		p := newWatchdog(member, notifier, slog.New(slog.DiscardHandler))
		if p.due == nil {
			t.Fatal("the watchdog is disabled")
		}
		<-p.due
		member.moves <- nil
		p.beat()
		manager.expect(t, "WATCHDOG=1", "")
		synctest.Wait()
		p.beat() // The member hangs, so this pulse and the next get no response.
		p.beat()
		time.Sleep(time.Minute)
		member.moves <- errors.New("stopped")
		synctest.Wait()
		p.stop()
		testkit.Must(t, notifier.Status("end"))
		manager.expect(t, "STATUS=end", "")
		beats := 0
		for _, text := range manager.heard {
			if text == "WATCHDOG=1" {
				beats++
			}
		}
		if beats != 1 {
			t.Errorf("%d keep-alive notifications, want one for the only pulse: %q", beats, manager.heard)
		}
	})
}

func TestLatePulseStillNotifiesTheWatchdog(t *testing.T) {
	manager, notifier := newManager(t)
	t.Setenv("WATCHDOG_USEC", strconv.Itoa(int((30 * time.Second).Microseconds())))
	synctest.Test(t, func(t *testing.T) {
		member := manualPulse{make(chan error, 1)}
		p := newWatchdog(member, notifier, slog.New(slog.DiscardHandler))
		defer p.stop()
		p.beat()
		time.Sleep(18 * time.Second) // two syncs of 9 s
		member.moves <- nil
		manager.expect(t, "WATCHDOG=1", "")
	})
}

func TestStoppingTheWatchdogCancelsAPendingPulse(t *testing.T) {
	_, notifier := newManager(t)
	t.Setenv("WATCHDOG_USEC", strconv.Itoa(int(time.Hour.Microseconds())))
	p := newWatchdog(manualPulse{make(chan error)}, notifier, slog.New(slog.DiscardHandler))
	p.beat()
	p.stop()
}
