package logging

import (
	"io"
	"log/slog"
	"path/filepath"
	"strconv"
	"strings"

	"kvd/internal/systemd"
)

// newJSONHandler returns a handler that uses the same keys and formats as etcd's JSON logs.
func newJSONHandler(out io.Writer, level slog.Leveler) slog.Handler {
	return slog.NewJSONHandler(out, &slog.HandlerOptions{Level: level, AddSource: true, ReplaceAttr: toEtcdAttr})
}

func toEtcdAttr(groups []string, a slog.Attr) slog.Attr {
	if len(groups) > 0 {
		return durationWithUnit(a)
	}
	switch a.Key {
	case slog.TimeKey:
		return slog.String("ts", a.Value.Time().Format("2006-01-02T15:04:05.000000Z0700"))
	case slog.LevelKey:
		if level, ok := a.Value.Any().(slog.Level); ok {
			return slog.String("level", levelName(level))
		}
	case slog.SourceKey:
		if source, ok := a.Value.Any().(*slog.Source); ok {
			return slog.String("caller", caller(source))
		}
	case systemd.MessageIDKey:
		return slog.Attr{} // used only in the journal
	}
	return durationWithUnit(a)
}

// durationWithUnit formats a duration with its unit instead of as nanoseconds.
func durationWithUnit(a slog.Attr) slog.Attr {
	if a.Value.Kind() == slog.KindDuration {
		return slog.String(a.Key, a.Value.Duration().String())
	}
	return a
}

func levelName(level slog.Level) string {
	switch {
	case level >= slog.LevelError:
		return "error"
	case level >= slog.LevelWarn:
		return "warn"
	case level >= slog.LevelInfo:
		return "info"
	}
	return "debug"
}

// caller formats a source location as "package/file.go:12".
func caller(s *slog.Source) string {
	dir, file := filepath.Split(s.File)
	return filepath.Base(strings.TrimSuffix(dir, "/")) + "/" + file + ":" + strconv.Itoa(s.Line)
}
