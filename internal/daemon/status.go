package daemon

import (
	"sync/atomic"
	"time"

	"kvd/internal/systemd"
)

const (
	// statusPoll is how often the status line is checked for a change of role, leader, term or
	// membership.
	statusPoll = 200 * time.Millisecond
	// statusPace is the minimum interval between other updates of the status line. The revision and
	// the space in use change with every write.
	statusPace = time.Second
	// extendBy is the timeout extension that each step of a shutdown requests from the service
	// manager.
	extendBy = 30 * time.Second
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

// stopStep reports a step of the shutdown and extends the service manager's stop timeout. The start
// timeout is never extended, because a start can wait for other hosts indefinitely.
func (s *managerStatus) stopStep(text string) {
	s.set(text)
	s.notify.ExtendTimeout(extendBy) //nolint:errcheck // see above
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
	status  *managerStatus
	about   reporter
	ready   bool
	key     any
	updated time.Time
	last    string // the last status line sent
}

func newStatusUpdater(s *managerStatus, about reporter) *statusUpdater {
	r := &statusUpdater{status: s, about: about}
	r.update(time.Now())
	return r
}

// becomeReady records that the role has announced its readiness with the given status line.
func (r *statusUpdater) becomeReady(line string) {
	r.ready = true
	r.updated = time.Now()
	r.key = r.about.statusKey()
	r.sent(line)
}

// sent records a status line that was sent by other means.
func (r *statusUpdater) sent(text string) { r.last = text }

// update sends the status line if it has changed.
func (r *statusUpdater) update(now time.Time) {
	key := r.about.statusKey()
	if key == r.key && now.Sub(r.updated) < statusPace {
		return
	}
	r.key = key
	r.updated = now
	text := r.about.statusLine(r.ready)
	if text != r.last {
		r.status.set(text)
		r.last = text
	}
}
