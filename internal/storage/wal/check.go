package wal

import (
	"errors"
	"fmt"
	"path/filepath"

	"kvd/internal/storage/vfs"
)

// Health is the result of Check.
type Health struct {
	Identity Identity
	Start    Snapshot // snapshot at which Open would start
	State    State
	Last     uint64 // index of the last entry
	Torn     string // describes a torn write that Open would repair; empty if none
	view     *memoryLog
}

// Term returns the term of the entry at index. Terms are known from Start onward.
func (h *Health) Term(index uint64) (term uint64, ok bool) {
	term, err := h.view.Term(index)
	return term, err == nil
}

// Check reads the log in dir as Open does, and returns the same errors, but changes nothing.
// It fails if another process has the log open.
func Check(dir string, o Options) (h Health, err error) {
	o.complete()
	dir = filepath.Clean(dir)
	segments, _, err := listSegments(o.Files, dir)
	if err != nil {
		return h, err
	}
	if len(segments) == 0 {
		return h, fmt.Errorf("check %s: %w", dir, ErrNotFound)
	}
	r := &recovery{Options: o, dir: dir, segments: segments}
	defer func() {
		for i := range r.segments {
			err = errors.Join(err, r.segments[i].close())
		}
	}()
	if err := r.run(); err != nil {
		return h, err
	}
	p := &r.replay
	h = Health{
		Identity: p.identity, Start: p.start, State: p.state,
		view: &memoryLog{
			compacted: position{p.start.Index, p.start.Term}, entries: p.entries, bytes: entriesSize(p.entries), state: p.state,
		},
	}
	h.Last = h.view.lastIndex()
	lastName := filepath.Base(r.segments[len(segments)-1].path)
	switch {
	case r.tail.torn != nil:
		h.Torn = fmt.Sprintf("%s at offset %d: %s", lastName, r.tail.end, r.tail.torn.reason)
	case r.tail.garbage:
		h.Torn = fmt.Sprintf("%s: remains of an interrupted write follow the end of the data at offset %d", lastName, r.tail.end)
	}
	return h, nil
}

// Lock keeps other processes from opening the log in dir until release is called. If a
// process has the log open, the error is vfs.ErrLocked.
func Lock(dir string) (release func() error, err error) {
	files := vfs.OS{}
	segments, _, err := listSegments(files, dir)
	if err != nil {
		return nil, err
	}
	if len(segments) == 0 {
		return nil, fmt.Errorf("%s: %w", dir, ErrNotFound)
	}
	last := &segments[len(segments)-1]
	if err := last.lock(files); err != nil {
		return nil, err
	}
	return last.close, nil
}
