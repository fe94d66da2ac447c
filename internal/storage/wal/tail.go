package wal

import (
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"slices"

	"kvd/internal/storage/entries"
	"kvd/internal/storage/vfs"
)

// ErrMissing is returned when the requested entries are not in the log's files, because they were
// purged or replaced by a snapshot from another member.
var ErrMissing = errors.New("entries are no longer in the WAL")

// Tail reads committed entries from the files of a log while the log is being written. It takes no
// lock and never blocks the writer. It is not safe for concurrent use.
type Tail struct {
	files vfs.FS
	dir   string
	seq   uint64 // sequence number of the segment being read
	file  vfs.File
	in    *reader

	last    position     // the last entry that Next returned
	started bool         // last was found in the files
	after   []tailEntry  // entries after last that have been read
	buffer  []byte       // holds those entries, and some that were returned or replaced
	out     []Encoded    // the last result of Next
	slot    entries.Slot // memory for the entry being decoded
	commit  uint64       // entries up to this index can no longer be replaced
}

// tailEntry is an entry that has been read, with its location in Tail.buffer.
type tailEntry struct {
	position
	from, to int
}

// Encoded is an entry in its on-disk encoding, which package entries decodes.
type Encoded struct {
	Index, Term uint64
	Bytes       []byte
}

// Tail returns a reader for the entries after index. The first call to Next also returns the entry
// at index itself, so that the caller can verify that this is the log it expects.
func (l *Log) Tail(index uint64) *Tail {
	return &Tail{files: l.options.Files, dir: l.dir, last: position{index: max(index, 1) - 1}}
}

// reservation describes how much of the log is retained for a lagging reader.
type reservation struct {
	bytes  int64
	needed func() uint64
}

// Reserve registers a callback that returns an index. Purge keeps the entries after that index, as
// long as the log does not exceed the given size in bytes. Purge holds diskMu while it runs the
// callback, so a slow callback blocks writes.
func (l *Log) Reserve(bytes int64, needed func() uint64) {
	l.diskMu.Lock()
	defer l.diskMu.Unlock()
	l.reserved = reservation{bytes, needed}
}

// segments returns how many of the newest segments must be kept.
func (r reservation) segments(all []segment, size int64) int {
	if r.needed == nil {
		return 0
	}
	last := r.needed()
	if last == math.MaxUint64 {
		return 0
	}
	first, _ := segmentWith(all, last+1) // 0 if the entry is older than all segments
	return min(len(all)-first, int(r.bytes/size))
}

// Next returns the next entries, up to and including the entry with the given index and term. This
// member must have applied that entry. It returns at most about limit bytes, but at least one entry
// if any is available. The result is valid until the next call. After an error, only Close may be
// called.
func (t *Tail) Next(index, term uint64, limit int) ([]Encoded, error) {
	if t.last.index >= index {
		return nil, nil
	}
	t.compactBuffer()
	if t.in == nil {
		if err := t.open(); err != nil {
			return nil, err
		}
	}
	if err := t.refresh(); err != nil {
		return nil, err
	}
	for {
		reached := t.reached(index, term)
		if reached {
			t.commit = max(t.commit, index)
		}
		if n := t.committedCount(index); n > 0 && (reached || len(t.buffer) >= limit) {
			return t.take(n, limit), nil
		}
		rec, err := t.in.next()
		if errors.Is(err, io.EOF) {
			if err := t.nextSegment(); err != nil {
				return nil, err
			}
			continue
		}
		if bad, ok := errors.AsType[*badFrame](err); ok {
			return nil, t.in.corrupt(bad)
		}
		if err != nil {
			return nil, err
		}
		if err := t.record(rec); err != nil {
			return nil, err
		}
	}
}

// reached reports whether the given entry has been read. If so, Raft's log matching property
// guarantees that the entries read before it are its predecessors.
func (t *Tail) reached(index, term uint64) bool {
	at := index - t.last.index
	return at <= uint64(len(t.after)) && t.after[at-1].term == term
}

// committedCount returns how many of the buffered entries, up to index, are committed and may be
// returned.
func (t *Tail) committedCount(index uint64) int {
	to := min(t.commit, index)
	if to <= t.last.index {
		return 0
	}
	return int(min(to-t.last.index, uint64(len(t.after))))
}

// take removes and returns the first n buffered entries, or fewer if they exceed limit bytes.
func (t *Tail) take(n, limit int) []Encoded {
	t.out = t.out[:0]
	bytes := 0
	for _, e := range t.after[:n] {
		bytes += e.to - e.from
		if bytes > limit && len(t.out) > 0 {
			break
		}
		t.out = append(t.out, Encoded{e.index, e.term, t.buffer[e.from:e.to:e.to]})
		t.last = e.position
	}
	t.after = append(t.after[:0], t.after[len(t.out):]...)
	return t.out
}

// compactBuffer frees the buffer space of the entries that Next has already returned.
func (t *Tail) compactBuffer() {
	size := 0
	for i := range t.after {
		e := &t.after[i]
		n := copy(t.buffer[size:], t.buffer[e.from:e.to])
		e.from = size
		e.to = size + n
		size += n
	}
	t.buffer = t.buffer[:size]
}

// record processes one record.
func (t *Tail) record(rec record) error {
	switch rec.kind {
	case KindState:
		s, err := parseState(rec.data)
		if err != nil {
			return corrupt(t.in.path, rec.offset, "hard state: %v", err)
		}
		t.commit = max(t.commit, s.Commit) // a hard state follows the entries that it commits
	case KindEntry:
		t.slot = entries.Slot{}
		e, err := t.slot.Parse(rec.data)
		if err != nil {
			return corrupt(t.in.path, rec.offset, "entry: %v", err)
		}
		return t.entry(position{e.GetIndex(), e.GetTerm()}, rec.data)
	case KindSnapshot:
		s, err := parseSnapshot(rec.data)
		if err != nil {
			return corrupt(t.in.path, rec.offset, "snapshot record: %v", err)
		}
		return t.snapshot(s)
	}
	return nil
}

// entry buffers an entry and drops the entries that it replaces.
func (t *Tail) entry(at position, encoded []byte) error {
	index := at.index
	switch {
	case index <= t.last.index && !t.started, index < t.last.index:
		return nil
	case index == t.last.index:
		if at.term != t.last.term {
			return fmt.Errorf("%w: entry %d was replaced after it had been applied", ErrMissing, index)
		}
		return nil
	}
	keep := index - t.last.index - 1
	if keep > uint64(len(t.after)) {
		return fmt.Errorf("%w: entry %d follows entry %d", ErrMissing, index, t.last.index+uint64(len(t.after)))
	}
	t.started = true
	from := len(t.buffer)
	if cap(t.buffer)-from < len(encoded) {
		// double the buffer; append's smaller steps would dominate the cost
		t.buffer = slices.Grow(t.buffer, max(len(encoded), cap(t.buffer)))
	}
	t.buffer = append(t.buffer, encoded...)
	t.after = append(t.after[:keep], tailEntry{at, from, len(t.buffer)})
	return nil
}

// snapshot returns ErrMissing if s came from the leader and replaced entries that are still needed.
func (t *Tail) snapshot(s Snapshot) error {
	if s.Index <= t.last.index {
		return nil // its entries were already returned, or were not requested
	}
	if at := s.Index - t.last.index; at <= uint64(len(t.after)) && t.after[at-1].term == s.Term {
		return nil
	}
	return fmt.Errorf("%w: they were replaced by a snapshot at entry %d", ErrMissing, s.Index)
}

// open opens the segment that may contain the entry after t.last.
func (t *Tail) open() error {
	segments, _, err := listSegments(t.files, t.dir)
	if err != nil {
		return err
	}
	at, ok := segmentWith(segments, t.last.index+1)
	if !ok {
		return fmt.Errorf("%w: entry %d precedes the oldest segment", ErrMissing, t.last.index+1)
	}
	return t.enter(segments[at], nil)
}

// nextSegment advances to the next segment.
func (t *Tail) nextSegment() error {
	segments, _, err := listSegments(t.files, t.dir)
	if err != nil {
		return err
	}
	for _, s := range segments {
		if s.seq == t.seq+1 {
			crc := t.in.crc
			return t.enter(s, &crc)
		}
	}
	return fmt.Errorf("%w: %s ends with entry %d", ErrMissing, filepath.Base(t.in.path), t.last.index+uint64(len(t.after)))
}

func (t *Tail) enter(s segment, chain *uint32) error {
	file, err := t.files.Open(s.path, os.O_RDONLY, fileMode)
	if errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("%w: %s was purged", ErrMissing, filepath.Base(s.path))
	}
	if err != nil {
		return fmt.Errorf("open WAL segment: %w", err)
	}
	if err := t.Close(); err != nil {
		return errors.Join(err, file.Close())
	}
	t.file = file
	t.seq = s.seq
	t.in, err = newReader(file, s.path, chain)
	return err
}

// refresh discards the read-ahead buffer, because that part of the file may have been written
// since.
func (t *Tail) refresh() (err error) {
	t.in.unread = nil
	t.in.size, err = t.file.Size()
	if err != nil {
		return fmt.Errorf("size of %s: %w", t.in.path, err)
	}
	return nil
}

// Close closes the current segment file.
func (t *Tail) Close() error {
	if t.file == nil {
		return nil
	}
	err := t.file.Close()
	t.file = nil
	t.in = nil
	return err
}
