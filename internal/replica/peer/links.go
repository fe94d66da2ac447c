package peer

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"kvd/internal/logging"
	"kvd/internal/state/member"
)

// links holds the state that the connections to all other members share. It does not know the
// members themselves.
type links struct {
	options    Options
	self       *identity
	raft       Raft
	logger     *slog.Logger
	limitedLog *limitedLog
	metrics    *metrics
	directory  *directory

	removalReport func(by member.ID, recovered time.Time) // may be nil

	streams   *connector // for streams; has read and write timeouts, and does not reuse connections
	snapshots *connector // for snapshots
	posts     *connector // for everything else

	ctx      context.Context // canceled when Run must return
	cancel   context.CancelCauseFunc
	tasks    taskGroup
	draining context.Context // canceled when the HTTP server stops
}

// removedBy handles a report from member by that this member was removed. Unless the caller has
// used OnRemovalReport, it makes Run return ErrRemoved.
func (l *links) removedBy(by member.ID, recovered time.Time) {
	if l.removalReport != nil {
		l.removalReport(by, recovered)
		return
	}
	l.cancel(fmt.Errorf("member %s: reported by member %s: %w", l.options.Member, by, ErrRemoved))
}

// taskGroup counts the goroutines and requests that Run waits for.
type taskGroup struct {
	mu        sync.Mutex
	accepting bool
	running   sync.WaitGroup
}

func (g *taskGroup) open() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.accepting = true
}

// close rejects new tasks and waits for the running ones.
func (g *taskGroup) close() {
	g.mu.Lock()
	g.accepting = false
	g.mu.Unlock()
	g.running.Wait()
}

// enter adds a task, which must later call done. It returns false if the group is closed.
func (g *taskGroup) enter() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.accepting {
		g.running.Add(1)
	}
	return g.accepting
}

func (g *taskGroup) done() { g.running.Done() }

// start runs work in a goroutine, or returns false if the group is closed.
func (g *taskGroup) start(work func()) bool {
	if !g.enter() {
		return false
	}
	go func() {
		defer g.done()
		work()
	}()
	return true
}

// A repeated message is logged at its own level once per interval, and at debug level otherwise.
const (
	limitedLogInterval = 30 * time.Second
	limitedLogKeys     = 64 // distinct messages tracked; only forged requests produce more
)

// limitedLog rate-limits the messages that unknown senders and unreachable members can trigger
// continuously.
type limitedLog struct {
	logger  *slog.Logger
	limiter logging.Limiter
}

func newLimitedLog(log *slog.Logger) *limitedLog {
	return &limitedLog{logger: log, limiter: logging.Limiter{Burst: 1, Interval: limitedLogInterval, Keys: limitedLogKeys}}
}

// warn logs a warning, rate-limited by text and subject.
func (l *limitedLog) warn(text, subject string, args ...any) {
	l.write(slog.LevelWarn, text, subject, args)
}

// info is like warn, at info level.
func (l *limitedLog) info(text, subject string, args ...any) {
	l.write(slog.LevelInfo, text, subject, args)
}

func (l *limitedLog) write(level slog.Level, text, subject string, args []any) {
	if _, due := l.limiter.Admit(text + " " + subject); !due {
		level = slog.LevelDebug
	}
	l.logger.Log(context.Background(), level, text, args...)
}
