package peer

import (
	"context"
	"log/slog"
	"maps"
	"sync"
	"time"
)

// A fact that comes up again and again is logged once in this interval; in between it
// goes to the debug level.
const (
	limitedLogInterval = 30 * time.Second
	limitedLogFacts    = 64 // facts that are distinguished; more can only be made up
)

// limitedLog is a log for facts that strangers and lost members can cause all the time.
type limitedLog struct {
	log *slog.Logger

	mu         sync.Mutex
	lastLogged map[string]time.Time
}

func newLimitedLog(log *slog.Logger) *limitedLog {
	return &limitedLog{log: log, lastLogged: map[string]time.Time{}}
}

// warn logs a fact about a subject.
func (l *limitedLog) warn(text, subject string, args ...any) {
	l.write(slog.LevelWarn, text, subject, args)
}

// info is warn for facts that are no fault.
func (l *limitedLog) info(text, subject string, args ...any) {
	l.write(slog.LevelInfo, text, subject, args)
}

func (l *limitedLog) write(level slog.Level, text, subject string, args []any) {
	if !l.due(text+" "+subject, time.Now()) {
		level = slog.LevelDebug
	}
	l.log.Log(context.Background(), level, text, args...)
}

func (l *limitedLog) due(fact string, now time.Time) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if at, ok := l.lastLogged[fact]; ok && now.Sub(at) < limitedLogInterval {
		return false
	}
	if len(l.lastLogged) >= limitedLogFacts {
		maps.DeleteFunc(l.lastLogged, func(_ string, at time.Time) bool { return now.Sub(at) >= limitedLogInterval })
	}
	if len(l.lastLogged) >= limitedLogFacts {
		return false
	}
	l.lastLogged[fact] = now
	return true
}
