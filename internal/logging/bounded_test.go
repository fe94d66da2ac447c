package logging

import (
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"
	"unicode/utf8"

	"kvd/internal/testkit"
)

func TestLongWarningsAreTruncated(t *testing.T) {
	long := "begin" + strings.Repeat("ä", 50_000) + "end"
	for name, warn := range map[string]func(*slog.Logger){
		"message": func(l *slog.Logger) { l.Warn(long) },
		"string":  func(l *slog.Logger) { l.Warn("refused", "name", long) },
		"error":   func(l *slog.Logger) { l.Warn("refused", "error", errors.New(long)) },
		"list":    func(l *slog.Logger) { l.Warn("refused", "names", []string{long}) },
		"group":   func(l *slog.Logger) { l.Warn("refused", slog.Group("host", "name", long)) },
		"with":    func(l *slog.Logger) { l.With("name", long).WithGroup("g").Warn("refused") },
	} {
		for _, format := range []string{"text", "json"} {
			file := filepath.Join(t.TempDir(), "log")
			log := testkit.Value(New(Options{Format: format, Outputs: []string{file}}))(t)
			warn(log.Logger)
			closeLog(t, log)
			line := testkit.Read(t, file)
			if len(line) > maxWarningTextBytes+300 || !utf8.ValidString(line) ||
				!strings.Contains(line, "beginä") || !strings.Contains(line, " bytes) …ä") || !strings.Contains(line, "äend") {
				t.Errorf("%s as %s: %d bytes: %.2000s", name, format, len(line), line)
			}
		}
	}
}

func TestRepeatedWarningIsRateLimitedWithoutHidingOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		log := To(NewTextHandler(&out, slog.LevelInfo))
		for i := range 1000 {
			log.With("from", i).Warn("refused")
			log.Info("audit")
		}
		log.Warn("the disk is slow")
		time.Sleep(repeatInterval)
		log.Warn("refused")
		log.Warn("refused")
		for text, want := range map[string]int{"refused": repeatBurst + 1, "refused not-logged=900\n": 1, "audit": 1000, "the disk is slow": 1} {
			if got := strings.Count(out.String(), text); got != want {
				t.Errorf("%q is there %d times, want %d", text, got, want)
			}
		}
	})
}

func TestLimiterTracksABoundedNumberOfKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, others := range []bool{false, true} {
			l := Limiter{Burst: 1, Interval: time.Second, Keys: 4, PassOthers: others}
			for i := range 24 {
				if i == 12 {
					time.Sleep(l.Interval) // The first keys expire.
				}
				if _, ok := l.Admit(fmt.Sprint(i)); ok != (others || i%12 < l.Keys) || len(l.buckets) > l.Keys {
					t.Fatalf("key %d: logged %v, %d are counted", i, ok, len(l.buckets))
				}
			}
		}
	})
}
