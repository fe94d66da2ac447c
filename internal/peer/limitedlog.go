package peer

import (
	"context"
	"log/slog"
	"time"

	"kvd/internal/logging"
)

// A fact that comes up again and again is logged once in this interval; in between it
// goes to the debug level.
const (
	limitedLogInterval = 30 * time.Second
	limitedLogFacts    = 64 // facts that are distinguished; more can only be made up
)

// limitedLog is a log for facts that strangers and lost members can cause all the time.
type limitedLog struct {
	log   *slog.Logger
	facts logging.Limiter
}

func newLimitedLog(log *slog.Logger) *limitedLog {
	return &limitedLog{log: log, facts: logging.Limiter{Burst: 1, Interval: limitedLogInterval, Keys: limitedLogFacts}}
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
	if _, due := l.facts.Admit(text + " " + subject); !due {
		level = slog.LevelDebug
	}
	l.log.Log(context.Background(), level, text, args...)
}
