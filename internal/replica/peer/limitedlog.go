package peer

import (
	"context"
	"log/slog"
	"time"

	"kvd/internal/daemon/logging"
)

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
