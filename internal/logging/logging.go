// Package logging writes a process's logs: to the journal under systemd, or as text or JSON to
// streams and files. A stalled output does not block callers (see backlog), and callers need not
// limit the size or rate of their records (see boundedHandler).
package logging

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"time"

	"kvd/internal/systemd"
)

// journalOutput is the output name that selects journald.
const journalOutput = "systemd/journal"

// Options configures a Logger.
type Options struct {
	Level    slog.Level
	Format   string    // "auto" (journal under systemd, else text), "json", "text" or "journal"
	Outputs  []string  // "default", "stderr", "stdout", "systemd/journal" or file names
	Rotation *Rotation // nil disables rotation
	Audit    bool      // the log has audit records, so its caller heeds Congested
}

// Logger is the process's logger. Its level can be changed at run time.
type Logger struct {
	*slog.Logger
	level   *slog.LevelVar
	files   []outputFile
	journal *systemd.Journal // nil unless logging to the journal
	backlog *backlog         // nil if the caller supplied the handler
}

// New opens the outputs and returns a Logger that writes to them.
func New(o Options) (*Logger, error) {
	l := &Logger{level: &slog.LevelVar{}}
	l.level.Set(o.Level)
	handler, err := l.open(o)
	if err != nil {
		return nil, errors.Join(err, l.closeOutputs())
	}
	l.Logger = slog.New(newBoundedHandler(handler))
	return l, nil
}

// To returns a Logger that writes to handler, which does its own level filtering.
func To(handler slog.Handler) *Logger {
	return &Logger{Logger: slog.New(newBoundedHandler(handler)), level: &slog.LevelVar{}}
}

// open opens the outputs and returns a handler for them. All files and streams receive the same
// records. The journal cannot be combined with other outputs.
func (l *Logger) open(o Options) (slog.Handler, error) {
	capacity := backlogBytes
	if o.Audit {
		capacity = auditBacklogBytes
	}
	format := o.Format
	standard := slices.Equal(o.Outputs, []string{"default"})
	switch {
	case slices.Contains(o.Outputs, journalOutput), format == "auto" && standard && systemd.UnderJournal():
		format = "journal"
	case format == "auto":
		format = "text"
	}
	if format == "journal" {
		journal, err := systemd.NewJournal("", l.level)
		if err != nil {
			return nil, fmt.Errorf("log to the journal: %w", err)
		}
		l.journal = journal
		l.backlog = newBacklog(capacity, journal.Send, l.reportLost)
		journal.SetOutput(l.backlog)
		return journal, nil
	}
	all, err := l.openOutputs(o)
	if err != nil {
		return nil, err
	}
	write := func(line []byte) error {
		_, err := all.Write(line)
		return err
	}
	l.backlog = newBacklog(capacity, write, l.reportLost)
	if format == "json" {
		return newJSONHandler(l.backlog, l.level), nil
	}
	return NewTextHandler(l.backlog, l.level), nil
}

// openOutputs opens the configured files and streams. "default" means standard error.
func (l *Logger) openOutputs(o Options) (io.Writer, error) {
	var all []io.Writer
	for _, name := range o.Outputs {
		switch name {
		case "default", "stderr":
			all = append(all, os.Stderr)
		case "stdout":
			all = append(all, os.Stdout)
		default:
			file, err := openFile(name, o.Rotation)
			if err != nil {
				return nil, err
			}
			l.files = append(l.files, file)
			all = append(all, file)
		}
	}
	return outputs(all), nil
}

// outputs writes each line to several writers. A failing writer, such as a file on a full disk,
// does not affect the others.
type outputs []io.Writer

// Write implements io.Writer.
func (o outputs) Write(line []byte) (int, error) {
	var problems []error
	for _, out := range o {
		if _, err := out.Write(line); err != nil {
			problems = append(problems, err)
		}
	}
	return len(line), errors.Join(problems...)
}

// reportLost logs the number of dropped lines.
func (l *Logger) reportLost(lines uint64) {
	l.Warn("log lines were dropped because the output was blocked or failed", "lost-lines", lines)
}

// Describe sets fields that are added to every record. Only the journal stores them, because they
// would clutter text output.
func (l *Logger) Describe(about systemd.CommonFields) {
	if l.journal != nil {
		l.journal.SetCommonFields(about)
	}
}

// Level returns the lowest level that is logged.
func (l *Logger) Level() slog.Level { return l.level.Level() }

// SetLevel changes the lowest level that is logged.
func (l *Logger) SetLevel(level slog.Level) { l.level.Set(level) }

// Reopen reopens the log files after they were renamed. It returns immediately, and records that
// are already queued still go to the old files.
func (l *Logger) Reopen() {
	if l.backlog == nil || len(l.files) == 0 {
		return
	}
	l.backlog.runAfter(func() {
		for _, file := range l.files {
			if err := file.reopen(); err != nil {
				l.Error("failed to reopen a log file", "error", err)
			}
		}
	})
}

// Dropped returns the number of lines that could not be written.
func (l *Logger) Dropped() int64 {
	if l.backlog == nil {
		return 0
	}
	return int64(l.backlog.count())
}

// LastDropped returns when a line last could not be written, or the zero time.
func (l *Logger) LastDropped() time.Time {
	if l.backlog == nil {
		return time.Time{}
	}
	return l.backlog.lastDropped()
}

// Congested reports whether the output is behind. Work that logs audit records must then call
// AwaitDrain before it begins.
func (l *Logger) Congested() bool { return l.backlog != nil && l.backlog.congested.Load() }

// AwaitDrain waits until the output has caught up or counts as stalled. It fails only if ctx is canceled.
func (l *Logger) AwaitDrain(ctx context.Context) error {
	if l.backlog == nil {
		return nil
	}
	return l.backlog.awaitDrain(ctx)
}

// Close waits up to closeTimeout for queued records to be written, and closes the outputs that New
// opened. Later records are dropped.
func (l *Logger) Close() error {
	if l.backlog != nil {
		if err := l.backlog.close(closeTimeout); err != nil {
			return err // the backlog's goroutine is still using the outputs
		}
	}
	return l.closeOutputs()
}

func (l *Logger) closeOutputs() error {
	var err error
	if l.journal != nil {
		err = l.journal.Close()
	}
	for _, file := range l.files {
		err = errors.Join(err, file.Close())
	}
	return err
}
