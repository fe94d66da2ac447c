package logging

import (
	"encoding/json"
	"errors"
	"log/slog"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"kvd/internal/systemd"
	"kvd/internal/testkit"
)

// moment is the timestamp of all records in these tests.
var moment = time.Date(2026, 5, 4, 3, 2, 1, 678_000_000, time.UTC)

func TestTextFormatIsHumanReadable(t *testing.T) {
	for _, c := range []struct {
		level   slog.Level
		message string
		fields  []any
		want    string
	}{
		{slog.LevelInfo, "elected leader", []any{"leader", "8e9e", "term", 2}, "INFO  elected leader leader=8e9e term=2"},
		{slog.LevelWarn, "slow", []any{"took", 1500 * time.Millisecond, "key", "a b", "none", ""}, `WARN  slow took=1.5s key="a b" none=""`},
		{slog.LevelError, "kvd ends", []any{"error", errors.New("disk: full"), "n", 1}, "ERROR kvd ends: disk: full n=1"},
		{slog.LevelDebug, "many", []any{"error", errors.Join(errors.New("one"), errors.New("two"))}, "DEBUG many: one\n    two"},
		{slog.LevelInfo, "ready", []any{messageIDField()}, "INFO  ready"},
		{slog.LevelInfo, "group", []any{slog.Group("g", "a", 1, slog.Group("h", "b", 2))}, "INFO  group g.a=1 g.h.b=2"},
		{slog.LevelInfo, "at", []any{"t", moment}, "INFO  at t=2026-05-04T03:02:01.678Z"},
		{slog.LevelInfo, "steering \x1b[2J", []any{"k", "\x1b[0m", "error", errors.New("a\tb \x1b")}, `INFO  steering \x1b[2J: a\tb \x1b k="\x1b[0m"`},
	} {
		var out strings.Builder
		h := NewTextHandler(&out, slog.LevelDebug)
		r := slog.NewRecord(moment, c.level, c.message, 0)
		r.Add(c.fields...)
		testkit.Must(t, h.Handle(t.Context(), r))
		if want := "2026-05-04 03:02:01.678 " + c.want + "\n"; out.String() != want {
			t.Errorf("got  %swant %s", out.String(), want)
		}
	}
}

func messageIDField() slog.Attr { return systemd.Message(systemd.MessageExited) }

func TestDerivedHandlersKeepTheirFields(t *testing.T) {
	var out strings.Builder
	level := &slog.LevelVar{}
	log := slog.New(NewTextHandler(&out, level)).With("a", 1).WithGroup("g").With("b", 2)
	log.Info("hello", "c", 3)
	log.Debug("not this")
	if got := out.String(); !strings.HasSuffix(got, " INFO  hello a=1 g.b=2 g.c=3\n") || strings.Count(got, "\n") != 1 {
		t.Errorf("%q", got)
	}
	level.Set(slog.LevelDebug)
	log.Debug("but this")
	if !strings.Contains(out.String(), "but this") {
		t.Error("the level did not change")
	}
}

func TestJSONHasEtcdsKeys(t *testing.T) {
	path := filepath.Join(t.TempDir(), "log")
	l := testkit.Value(New(Options{Format: "json", Level: slog.LevelInfo, Outputs: []string{path}}))(t)
	l.LogAttrs(t.Context(), slog.LevelWarn, "slow", slog.Duration("took", 1500*time.Millisecond), systemd.Message(systemd.MessageExited),
		slog.Any("error", errors.New("late")), slog.Any("urls", []string{"a", "b"}), slog.Group("g", slog.Duration("d", time.Second)))
	closeLog(t, l)
	var got map[string]any
	testkit.Must(t, json.Unmarshal([]byte(testkit.Read(t, path)), &got))
	at, err := time.Parse("2006-01-02T15:04:05.000000Z0700", got["ts"].(string))
	if err != nil || time.Since(at) > time.Minute {
		t.Errorf("ts %v: %v", got["ts"], err)
	}
	if caller := got["caller"].(string); !strings.HasPrefix(caller, "logging/format_test.go:") {
		t.Error(caller)
	}
	delete(got, "ts")
	delete(got, "caller")
	b := testkit.Value(json.Marshal(got))(t)
	const want = `{"error":"late","g":{"d":"1s"},"level":"warn","msg":"slow","took":"1.5s","urls":["a","b"]}`
	if string(b) != want {
		t.Errorf("got  %s\nwant %s", b, want)
	}
}

func TestEveryOutputReceivesEachRecord(t *testing.T) {
	paths := []string{filepath.Join(t.TempDir(), "a"), filepath.Join(t.TempDir(), "b")}
	l := testkit.Value(New(Options{Format: "auto", Outputs: paths}))(t)
	l.Info("hello")
	closeLog(t, l)
	for _, path := range paths {
		if got := testkit.Read(t, path); !strings.HasSuffix(got, "INFO  hello\n") {
			t.Errorf("%s: %q", path, got)
		}
	}
	if _, err := New(Options{Outputs: []string{"/proc/no/such/log"}}); err == nil || !strings.Contains(err.Error(), "log-outputs") {
		t.Errorf("%v", err)
	}
}
