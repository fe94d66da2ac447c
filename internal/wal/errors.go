package wal

import (
	"errors"
	"fmt"
)

var (
	// ErrClosed is returned after Close.
	ErrClosed = errors.New("log is closed")
	// ErrNotFound is returned by Open for a directory without a log.
	ErrNotFound = errors.New("no log")
	// ErrExists is returned by Create for a directory with a log.
	ErrExists = errors.New("there is a log already")
)

// CorruptError reports damage that a crash cannot have caused. Nothing has been changed on
// disk.
type CorruptError struct {
	File   string // path of the segment
	Offset int64  // of the damaged frame; -1 if the damage is not in one frame
	Reason string
	Remedy string // what the operator can do
}

const remedyReplace = "this member cannot vouch for its log any more: keep a copy of its data directory; " +
	"then, if the other members are sound, let this one fetch the data from them (kvd member rejoin); " +
	"only if there are none, restore the cluster from a backup (kvd snapshot restore)"

// Error returns the place, reason and remedy.
func (e *CorruptError) Error() string {
	at := ""
	if e.Offset >= 0 {
		at = fmt.Sprintf(" at offset %d", e.Offset)
	}
	return fmt.Sprintf("log is corrupt: %s%s: %s; %s", e.File, at, e.Reason, e.Remedy)
}

func corrupt(file string, offset int64, format string, args ...any) *CorruptError {
	return &CorruptError{File: file, Offset: offset, Reason: fmt.Sprintf(format, args...), Remedy: remedyReplace}
}
