package logging

import (
	"context"
	"io"
	"log/slog"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"time"

	"kvd/internal/systemd"
)

// textHandler is a slog.Handler that writes one human-readable line per record: time, level,
// message and fields. An error follows the message after a colon. It is safe for concurrent use.
type textHandler struct {
	out    *sharedWriter
	level  slog.Leveler
	fields []byte // formatted attributes from WithAttrs; immutable
	group  string // prefix of field names: "a.b."
}

// sharedWriter is the output of a handler and of all handlers derived from it.
type sharedWriter struct {
	mu  sync.Mutex
	out io.Writer
}

// NewTextHandler returns a handler that writes one human-readable line per record.
func NewTextHandler(out io.Writer, level slog.Leveler) slog.Handler {
	return &textHandler{out: &sharedWriter{out: out}, level: level}
}

// Enabled implements slog.Handler.
func (h *textHandler) Enabled(_ context.Context, level slog.Level) bool {
	return level >= h.level.Level()
}

// WithAttrs implements slog.Handler.
func (h *textHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	derived := *h
	derived.fields = append([]byte(nil), h.fields...)
	for _, a := range attrs {
		derived.fields = appendField(derived.fields, h.group, a)
	}
	return &derived
}

// WithGroup implements slog.Handler.
func (h *textHandler) WithGroup(name string) slog.Handler {
	if name == "" {
		return h
	}
	derived := *h
	derived.group += name + "."
	return &derived
}

// Handle implements slog.Handler.
func (h *textHandler) Handle(_ context.Context, r slog.Record) error {
	line := make([]byte, 0, 256)
	line = r.Time.AppendFormat(line, "2006-01-02 15:04:05.000 ")
	name := strings.ToUpper(levelName(r.Level))
	line = append(line, name...)
	line = append(line, "      "[len(name):]...)
	line = systemd.AppendClean(line, r.Message)
	var after []byte
	r.Attrs(func(a slog.Attr) bool {
		if err, ok := a.Value.Any().(error); ok && a.Key == "error" && h.group == "" {
			line = append(line, ": "...)
			line = systemd.AppendClean(line, err.Error())
			return true
		}
		after = appendField(after, h.group, a)
		return true
	})
	line = append(line, h.fields...)
	line = append(line, after...)
	line = append(line, '\n')
	h.out.mu.Lock()
	defer h.out.mu.Unlock()
	_, err := h.out.out.Write(line)
	return err
}

// appendField writes " key=value".
func appendField(line []byte, group string, a slog.Attr) []byte {
	value := a.Value.Resolve()
	if value.Kind() == slog.KindGroup {
		if a.Key != "" {
			group += a.Key + "."
		}
		for _, inner := range value.Group() {
			line = appendField(line, group, inner)
		}
		return line
	}
	if a.Key == "" || a.Key == systemd.MessageIDKey && group == "" { // only the journal has the ID
		return line
	}
	line = append(line, ' ')
	line = append(line, group...)
	line = append(line, a.Key...)
	line = append(line, '=')
	text := value.String()
	if value.Kind() == slog.KindTime {
		text = value.Time().Format(time.RFC3339Nano)
	}
	return systemd.AppendValue(line, text)
}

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
