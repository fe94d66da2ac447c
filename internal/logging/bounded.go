package logging

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"
)

// Any client that reaches a port can cause warnings, and choose some of their text. These bounds keep that
// from driving other records out of the journal.
const (
	warningTextBytes = 1 << 10  // of the message and of each value of a warning
	textBytes        = 16 << 10 // the same for other records
	repeatBurst      = 100      // warnings or errors with one message that are logged at once
	repeatInterval   = time.Second
	maxMessages      = 1024 // that are counted; further ones are all logged
)

// boundedHandler shortens long texts, and leaves out warnings and errors that repeat too often. Records
// of lower levels are all passed on: the audit log is among them.
type boundedHandler struct {
	slog.Handler
	repeats *Limiter // by message, so that a flood of one hides no other; shared with the handlers derived from it
}

func newBoundedHandler(next slog.Handler) slog.Handler {
	return boundedHandler{next, &Limiter{Burst: repeatBurst, Interval: repeatInterval, Keys: maxMessages, PassOthers: true}}
}

// WithAttrs implements slog.Handler.
func (h boundedHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return boundedHandler{h.Handler.WithAttrs(shortenAll(attrs, warningTextBytes)), h.repeats}
}

// WithGroup implements slog.Handler.
func (h boundedHandler) WithGroup(name string) slog.Handler {
	return boundedHandler{h.Handler.WithGroup(name), h.repeats}
}

// Handle implements slog.Handler.
func (h boundedHandler) Handle(ctx context.Context, r slog.Record) error {
	limit := textBytes
	if r.Level == slog.LevelWarn {
		limit = warningTextBytes
	}
	short := slog.NewRecord(r.Time, r.Level, shortenText(r.Message, limit), r.PC)
	skipped := 0
	if r.Level >= slog.LevelWarn {
		var ok bool
		if skipped, ok = h.repeats.Admit(short.Message); !ok {
			return nil
		}
	}
	r.Attrs(func(a slog.Attr) bool {
		short.AddAttrs(shorten(a, limit))
		return true
	})
	if skipped > 0 {
		short.AddAttrs(slog.Int("not-logged", skipped))
	}
	return h.Handler.Handle(ctx, short)
}

func shortenAll(attrs []slog.Attr, limit int) []slog.Attr {
	attrs = slices.Clone(attrs)
	for i, a := range attrs {
		attrs[i] = shorten(a, limit)
	}
	return attrs
}

// shorten leaves a value that is short enough as it is, with its type. An error stays an error.
func shorten(a slog.Attr, limit int) slog.Attr {
	a.Value = a.Value.Resolve()
	switch a.Value.Kind() {
	case slog.KindGroup:
		a.Value = slog.GroupValue(shortenAll(a.Value.Group(), limit)...)
	case slog.KindString:
		a.Value = slog.StringValue(shortenText(a.Value.String(), limit))
	case slog.KindAny:
		text := a.Value.String()
		if len(text) <= limit {
			break
		}
		if _, is := a.Value.Any().(error); is {
			return slog.Any(a.Key, errors.New(shortenText(text, limit)))
		}
		return slog.String(a.Key, shortenText(text, limit))
	}
	return a
}

// shortenText leaves out the middle: an error has its cause, and the remedy, at the end.
func shortenText(text string, limit int) string {
	if len(text) <= limit {
		return text
	}
	head, tail := strings.ToValidUTF8(text[:limit/2], ""), strings.ToValidUTF8(text[len(text)-limit/2:], "")
	return fmt.Sprintf("%s… (%d bytes) …%s", head, len(text), tail)
}
