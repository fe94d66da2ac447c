package daemon

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"kvd/internal/systemd"
)

const (
	// statusPoll is how often the status line is checked for a change of role, leader, term or
	// membership.
	statusPoll = 200 * time.Millisecond
	// minStatusInterval is the minimum interval between other updates of the status line. The revision and
	// the space in use change with every write.
	minStatusInterval = time.Second
	// stopTimeoutExtension is the timeout extension that each step of a shutdown requests from the service
	// manager.
	stopTimeoutExtension = 30 * time.Second
)

// managerStatus sends the status line of the process to the service manager. It ignores errors,
// because a lost notification is harmless.
type managerStatus struct {
	notify systemd.Notifier
	text   atomic.Value // the last status line, as a string
}

func newManagerStatus(notify systemd.Notifier) *managerStatus {
	s := &managerStatus{notify: notify}
	s.text.Store("starting")
	return s
}

// last returns the last status line. It is safe for concurrent use.
func (s *managerStatus) last() string { return s.text.Load().(string) }

func (s *managerStatus) set(text string) {
	s.text.Store(text)
	s.notify.Status(text) //nolint:errcheck // see above
}

// stopStep reports a step of the shutdown and extends the service manager's stop timeout.
func (s *managerStatus) stopStep(text string) {
	s.set(text)
	s.notify.ExtendTimeout(stopTimeoutExtension) //nolint:errcheck // see above
}

// stopping reports that the process is shutting down, with the reason.
func (s *managerStatus) stopping(why string) {
	s.text.Store(why)
	s.notify.Stopping(why) //nolint:errcheck // see above
}

// reporter describes the state of a role.
type reporter interface {
	// statusLine returns a one-line status for operators. Until the role is ready, it describes
	// what the role is waiting for.
	statusLine(ready bool) string
	// statusKey returns a comparable value. When the value changes, the status line is updated
	// immediately.
	statusKey() any
}

// statusUpdater keeps the service manager's status line up to date.
type statusUpdater struct {
	status   *managerStatus
	reporter reporter
	ready    bool
	key      any
	updated  time.Time
	last     string // the last status line sent
}

func newStatusUpdater(s *managerStatus, about reporter) *statusUpdater {
	u := &statusUpdater{status: s, reporter: about}
	u.update(time.Now())
	return u
}

// becomeReady records that the role has announced its readiness with the given status line.
func (u *statusUpdater) becomeReady(line string) {
	u.ready = true
	u.updated = time.Now()
	u.key = u.reporter.statusKey()
	u.sent(line)
}

// sent records a status line that was sent by other means.
func (u *statusUpdater) sent(text string) { u.last = text }

// update sends the status line if it has changed.
func (u *statusUpdater) update(now time.Time) {
	key := u.reporter.statusKey()
	if key == u.key && now.Sub(u.updated) < minStatusInterval {
		return
	}
	u.key = key
	u.updated = now
	text := u.reporter.statusLine(u.ready)
	if text != u.last {
		u.status.set(text)
		u.last = text
	}
}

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
