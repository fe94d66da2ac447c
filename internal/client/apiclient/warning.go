package apiclient

import (
	"sync"

	"go.uber.org/zap/zapcore"
)

// LastWarning is a zapcore.Core that records the error of the most recent warning and writes
// nothing.
type LastWarning struct {
	zapcore.Core
	mu   sync.Mutex
	text string
}

// Enabled implements zapcore.Core.
func (l *LastWarning) Enabled(level zapcore.Level) bool { return level >= zapcore.WarnLevel }

// With implements zapcore.Core.
func (l *LastWarning) With([]zapcore.Field) zapcore.Core { return l }

// Check implements zapcore.Core.
func (l *LastWarning) Check(e zapcore.Entry, checked *zapcore.CheckedEntry) *zapcore.CheckedEntry {
	if l.Enabled(e.Level) {
		return checked.AddCore(e, l)
	}
	return checked
}

// Write implements zapcore.Core.
func (l *LastWarning) Write(_ zapcore.Entry, fields []zapcore.Field) error {
	for _, f := range fields {
		if err, ok := f.Interface.(error); ok && f.Type == zapcore.ErrorType {
			l.Record(err)
		}
	}
	return nil
}

// Record stores err as the most recent warning.
func (l *LastWarning) Record(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.text = err.Error()
}

// String returns the text of the most recent warning's error, or "" if there is none.
func (l *LastWarning) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text
}
