package logging

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"
)

// Any client that can reach a port can trigger warnings and control part of their text. These
// limits keep such warnings from pushing other records out of the journal.
const (
	maxWarningTextBytes = 1 << 10  // limit for a warning's message and each of its values
	maxTextBytes        = 16 << 10 // the same limit for other levels
	repeatBurst         = 100      // burst size for warnings or errors with the same message
	repeatInterval      = time.Second
	maxMessages         = 1024 // distinct messages tracked; others are not limited
)

// boundedHandler truncates long texts and rate-limits repeated warnings and errors. It never drops
// records of lower levels, because they include the audit log.
type boundedHandler struct {
	slog.Handler
	repeats *Limiter // keyed by message, so one flood cannot hide other messages; shared with derived handlers
}

func newBoundedHandler(next slog.Handler) slog.Handler {
	return boundedHandler{next, &Limiter{Burst: repeatBurst, Interval: repeatInterval, Keys: maxMessages, PassOthers: true}}
}

// WithAttrs implements slog.Handler.
func (h boundedHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return boundedHandler{h.Handler.WithAttrs(shortenAll(attrs, maxWarningTextBytes)), h.repeats}
}

// WithGroup implements slog.Handler.
func (h boundedHandler) WithGroup(name string) slog.Handler {
	return boundedHandler{h.Handler.WithGroup(name), h.repeats}
}

// Handle implements slog.Handler.
func (h boundedHandler) Handle(ctx context.Context, r slog.Record) error {
	limit := maxTextBytes
	if r.Level == slog.LevelWarn {
		limit = maxWarningTextBytes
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

// shorten truncates an attribute's value. A short value keeps its type, and an error remains an
// error.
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

// shortenText removes the middle of text, because an error has its cause and remedy at the end.
func shortenText(text string, limit int) string {
	if len(text) <= limit {
		return text
	}
	head := strings.ToValidUTF8(text[:limit/2], "")
	tail := strings.ToValidUTF8(text[len(text)-limit/2:], "")
	return fmt.Sprintf("%s… (%d bytes) …%s", head, len(text), tail)
}

// A Limiter rate-limits repeated log records with one token bucket per key. Its exported fields
// must not change after first use.
type Limiter struct {
	Burst      int           // bucket size
	Interval   time.Duration // time to refill one token
	Keys       int           // maximum number of keys tracked
	PassOthers bool          // whether records with untracked keys are admitted

	mu      sync.Mutex
	buckets map[string]bucket
}

type bucket struct {
	full    time.Time // when the bucket will be full again
	skipped int       // records dropped since the last admitted one
}

// Admit reports whether a record should be logged and, if so, how many records with the same key
// were dropped before it.
func (l *Limiter) Admit(key string) (skipped int, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	b, known := l.buckets[key]
	if !known && !l.makeSpaceLocked(now) {
		return 0, l.PassOthers
	}
	debt := max(b.full.Sub(now), 0) + l.Interval
	if debt > time.Duration(l.Burst)*l.Interval {
		l.buckets[key] = bucket{b.full, b.skipped + 1}
		return 0, false
	}
	l.buckets[key] = bucket{full: now.Add(debt)}
	return b.skipped, true
}

func (l *Limiter) makeSpaceLocked(now time.Time) bool {
	if l.buckets == nil {
		l.buckets = map[string]bucket{}
	}
	if len(l.buckets) >= l.Keys {
		maps.DeleteFunc(l.buckets, func(_ string, b bucket) bool { return !b.full.After(now) })
	}
	return len(l.buckets) < l.Keys
}
