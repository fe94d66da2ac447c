package wal

import (
	"errors"
	"fmt"
)

var (
	// ErrClosed is returned after Close.
	ErrClosed = errors.New("write-ahead log is closed")
	// ErrNotFound is returned by Open for a directory without a log.
	ErrNotFound = errors.New("no write-ahead log found")
	// ErrExists is returned by Create for a directory with a log.
	ErrExists = errors.New("a write-ahead log already exists")
)

// CorruptError reports damage that a crash cannot have caused. The files on disk have not been
// modified.
type CorruptError struct {
	File   string // path of the segment
	Offset int64  // offset of the damaged frame, or -1 if no single frame is at fault
	Reason string
	Remedy string // what the operator can do
}

const remedyReplace = "this member's WAL can no longer be trusted: keep a copy of its data directory; " +
	"then, if the other members are healthy, fetch the data from them (kvd member rejoin); " +
	"restore the cluster from a backup (kvd snapshot restore) only if no healthy member is left"

// Error returns the location, the reason and the remedy.
func (e *CorruptError) Error() string {
	at := ""
	if e.Offset >= 0 {
		at = fmt.Sprintf(" at offset %d", e.Offset)
	}
	return fmt.Sprintf("write-ahead log is corrupt: %s%s: %s; %s", e.File, at, e.Reason, e.Remedy)
}

func corrupt(file string, offset int64, format string, args ...any) *CorruptError {
	return &CorruptError{File: file, Offset: offset, Reason: fmt.Sprintf(format, args...), Remedy: remedyReplace}
}
