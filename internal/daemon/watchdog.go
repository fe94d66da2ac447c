package daemon

import (
	"context"
	"log/slog"
	"time"

	"kvd/internal/systemd"
)

// liveness is implemented by a role whose progress the watchdog checks.
type liveness interface {
	// Pulse returns once the role's main goroutines have responded. For a member, those are the
	// Raft loop, the applier and the WAL writer.
	Pulse(ctx context.Context) error
}

// watchdog sends keep-alive notifications to the service manager for as long as the role makes
// progress. The service manager kills and restarts a process that hangs.
type watchdog struct {
	due     <-chan time.Time // nil if the watchdog is disabled
	ticker  *time.Ticker
	limit   time.Duration // a pulse that takes longer causes a warning
	role    liveness
	notify  systemd.Notifier
	logger  *slog.Logger
	pulsing chan struct{} // holds a value while a pulse is in progress
	ctx     context.Context
	cancel  context.CancelFunc
}

func newWatchdog(of liveness, notify systemd.Notifier, log *slog.Logger) *watchdog {
	w := &watchdog{role: of, notify: notify, logger: log, pulsing: make(chan struct{}, 1)}
	w.ctx, w.cancel = context.WithCancel(context.Background())
	interval, err := systemd.Watchdog()
	if err != nil {
		log.Warn("failed to read the service manager's watchdog interval; no keep-alive notifications will be sent",
			systemd.Message(systemd.MessageStalled), slog.Any("error", err))
	}
	if err == nil && interval > 0 {
		w.limit = interval / 2
		w.ticker = time.NewTicker(interval / 3)
		w.due = w.ticker.C
	}
	return w
}

// beat starts a pulse in the background, unless one is in progress, and notifies the service
// manager when it completes. A late pulse still counts: a slow disk can delay it, and only the
// service manager decides when the delay is too long.
func (w *watchdog) beat() {
	select {
	case w.pulsing <- struct{}{}:
	default:
		return // The previous pulse has not completed.
	}
	go func() {
		defer func() { <-w.pulsing }()
		warn := func(err error) {
			w.logger.Warn("the member is stalled; withholding watchdog keep-alive notifications",
				systemd.Message(systemd.MessageStalled), slog.Any("error", err))
		}
		late := time.AfterFunc(w.limit, func() { warn(context.DeadlineExceeded) })
		defer late.Stop()
		if err := w.role.Pulse(w.ctx); err != nil {
			if w.ctx.Err() == nil {
				warn(err)
			}
			return
		}
		if err := w.notify.Alive(); err != nil {
			w.logger.Warn("failed to send the watchdog keep-alive notification", "error", err)
		}
	}()
}

// stop stops the watchdog and waits for a pulse in progress.
func (w *watchdog) stop() {
	if w.ticker != nil {
		w.ticker.Stop()
	}
	w.cancel()
	w.pulsing <- struct{}{}
}
