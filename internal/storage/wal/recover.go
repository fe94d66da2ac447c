package wal

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"kvd/internal/storage/entries"
)

// recovery reads a log when it is opened. The run method modifies nothing on disk. Open calls
// repair only after run has accepted the whole log.
type recovery struct {
	Options
	dir         string
	segments    []segment // oldest first; those from firstNeeded onward are open
	firstNeeded int       // position of the oldest segment that has to be read
	tail        tail
	replay      replay
}

// tail describes the end of the last segment.
type tail struct {
	end     int64 // end of the last intact frame
	size    int64 // size of the file
	crc     uint32
	torn    *badFrame // a partly written frame at end, or nil
	garbage bool      // the last intact frame is followed by zeros and then by nonzero data
}

// startRecords holds the records that determine the snapshot at which replay starts.
type startRecords struct {
	snapshots []Snapshot
	state     *State
}

// run finds the start of the log and reads all entries after it.
func (r *recovery) run() error {
	last := len(r.segments) - 1
	if err := r.segments[last].lock(r.Files); err != nil {
		return err
	}
	records, err := r.readLastSegment(&r.segments[last])
	if err != nil {
		return err
	}
	start := r.OpenAt
	if start == nil {
		if start, err = r.findStart(records); err != nil {
			return err
		}
	}
	var found bool
	r.firstNeeded, found = segmentWith(r.segments, start.Index)
	if !found {
		return &CorruptError{
			File: r.dir, Offset: -1,
			Reason: fmt.Sprintf("replay must start after entry %d, but the oldest segment, %s, begins later",
				start.Index, filepath.Base(r.segments[0].path)),
			Remedy: "put the older segments back in place; otherwise, " + remedyReplace,
		}
	}
	if err := checkContiguous(r.dir, r.segments[r.firstNeeded:]); err != nil {
		return err
	}
	if err := checkContiguous(r.dir, r.segments[:r.firstNeeded+1]); err != nil {
		r.Logger.Warn("WAL has a gap before the segments that are needed for replay", "dir", r.dir, "error", err)
	}
	r.replay = replay{start: *start, startGiven: r.OpenAt != nil, maxBytes: r.LoadBytes}
	return r.replaySegments()
}

// readLastSegment reads the last segment and fills in r.tail. It returns an error if the segment
// ends in damage that a crash cannot explain.
func (r *recovery) readLastSegment(s *segment) (startRecords, error) {
	in, err := newReader(s.file, s.path, nil)
	if err != nil {
		return startRecords{}, err
	}
	records, err := readStartRecords(in)
	var bad *badFrame
	switch {
	case errors.As(err, &bad):
	case err != nil:
		return startRecords{}, err
	}
	if in.offset == 0 {
		return startRecords{}, corrupt(s.path, 0,
			"the last segment has no intact record; segments are created atomically, so a crash cannot have caused this")
	}
	r.tail = tail{end: in.offset, size: in.size, crc: in.crc, torn: bad}
	if bad == nil {
		at, err := in.findGarbage()
		if err != nil || at < 0 {
			return records, err
		}
		r.tail.garbage = true
		bad = &badFrame{offset: in.offset, reason: fmt.Sprintf("the data ends here, but more data follows at offset %d", at)}
	}
	torn, err := in.isTornWrite(r.tail.torn)
	if err != nil {
		return startRecords{}, err
	}
	if !torn {
		return startRecords{}, in.corrupt(bad)
	}
	return records, nil
}

// findStart returns the last valid snapshot record. It begins with the records of the last
// segment, and reads older segments as necessary.
func (r *recovery) findStart(records startRecords) (*Snapshot, error) {
	for i := len(r.segments) - 1; ; i-- {
		if records.state != nil || i == 0 {
			commit := uint64(0)
			if records.state != nil {
				commit = records.state.Commit
			}
			for j := len(records.snapshots) - 1; j >= 0; j-- {
				if records.snapshots[j].Index <= commit {
					return &records.snapshots[j], nil
				}
			}
		}
		if i == 0 {
			return nil, &CorruptError{
				File: r.dir, Offset: -1,
				Reason: fmt.Sprintf("no valid snapshot record found; the oldest segment is %s", filepath.Base(r.segments[0].path)),
				Remedy: "put the older segments back in place; otherwise, " + remedyReplace,
			}
		}
		if err := checkContiguous(r.dir, r.segments[i-1:i+1]); err != nil {
			return nil, err
		}
		older, err := r.readOlderSegment(r.segments[i-1].path)
		if err != nil {
			return nil, err
		}
		records.snapshots = append(older.snapshots, records.snapshots...)
		if records.state == nil {
			records.state = older.state
		}
	}
}

func (r *recovery) readOlderSegment(path string) (records startRecords, err error) {
	file, err := r.Files.Open(path, os.O_RDONLY, fileMode)
	if err != nil {
		return startRecords{}, fmt.Errorf("open WAL segment: %w", err)
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	in, err := newReader(file, path, nil)
	if err != nil {
		return startRecords{}, err
	}
	records, err = readStartRecords(in)
	if bad, ok := errors.AsType[*badFrame](err); ok {
		return startRecords{}, in.corrupt(bad)
	}
	return records, err
}

// readStartRecords reads a segment to its end.
func readStartRecords(in *reader) (records startRecords, err error) {
	newest := false // no entry has followed the last snapshot record
	for {
		rec, err := in.next()
		switch {
		case errors.Is(err, io.EOF):
			return records, nil
		case err != nil:
			return records, err
		}
		switch rec.kind {
		case KindState:
			state, err := parseState(rec.data)
			if err != nil {
				return records, corrupt(in.path, rec.offset, "hard state: %v", err)
			}
			records.state = &state
		case KindSnapshot:
			s, err := parseSnapshot(rec.data)
			if err != nil {
				return records, corrupt(in.path, rec.offset, "snapshot record: %v", err)
			}
			records.snapshots = append(records.snapshots, s)
			newest = true
		case KindEntry:
			if !newest {
				continue
			}
			newest = false
			e, err := new(entries.Slot).Parse(rec.data)
			if err != nil {
				return records, corrupt(in.path, rec.offset, "entry: %v", err)
			}
			if last := len(records.snapshots) - 1; e.GetIndex() <= records.snapshots[last].Index {
				// A crash prevented the leader's snapshot from taking effect, and the log continued
				// from its old entries. The commit index may have passed the snapshot since then.
				records.snapshots = records.snapshots[:last]
			}
		case KindMetadata, KindCRC:
		default:
			return records, corrupt(in.path, rec.offset, "record of unknown %v: it was written by a newer version", rec.kind)
		}
	}
}

// replaySegments reads the segments that are needed. Only the last segment may end in a bad frame,
// and readLastSegment has already established that this frame is a torn write.
func (r *recovery) replaySegments() error {
	var chain *uint32
	for i := r.firstNeeded; i < len(r.segments); i++ {
		s := &r.segments[i]
		if s.file == nil {
			if err := s.lock(r.Files); err != nil {
				return err
			}
		}
		in, err := newReader(s.file, s.path, chain)
		if err != nil {
			return err
		}
		err = r.replay.read(in)
		var bad *badFrame
		switch {
		case errors.As(err, &bad) && (i < len(r.segments)-1 || in.offset < r.tail.end):
			return in.corrupt(bad)
		case err != nil && bad == nil:
			return err
		}
		chain = &in.crc
	}
	return r.replay.checkComplete(r.dir)
}

// memoryLog returns the entries and the hard state that run has read. It may be called only once.
func (r *recovery) memoryLog() memoryLog {
	p := &r.replay
	return memoryLog{
		compacted: position{p.start.Index, p.start.Term}, entries: p.log.loaded, bytes: p.log.bytes, state: p.state,
		unloaded: p.log.extents.through(p.lastIndex() - uint64(len(p.log.loaded))), files: r.Files,
	}
}

// repair prepares the last segment for appending. It truncates whatever a crash left after the last
// intact frame, and preallocates the space again. Before it truncates a torn frame, it saves a copy
// of the file.
func (r *recovery) repair() error {
	last := &r.segments[len(r.segments)-1]
	t := &r.tail
	if t.torn != nil {
		broken := last.path + brokenSuffix
		r.Logger.Warn("WAL ends in a torn record; truncating it and keeping a copy of the file",
			"file", last.path, "offset", t.end, "reason", t.torn.reason, "copy", broken)
		if err := errors.Join(r.removeCopies(), r.copySegment(last, broken)); err != nil {
			return fmt.Errorf("save a copy of %s before repairing it: %w", last.path, err)
		}
	}
	if t.torn != nil || t.garbage {
		if err := last.file.Truncate(t.end); err != nil {
			return fmt.Errorf("repair %s: %w", last.path, err)
		}
		t.size = t.end
	}
	if t.size < r.SegmentBytes {
		switch err := last.file.Allocate(r.SegmentBytes); {
		case errors.Is(err, syscall.EIO):
			return fmt.Errorf("preallocate %s: %w", last.path, err)
		case err != nil: // Writes extend the file if it has not been allocated.
			r.Logger.Warn("cannot preallocate space for the WAL", "file", last.path, "error", err)
		}
	}
	if r.NoSync && t.torn == nil && !t.garbage {
		return nil
	}
	return r.syncFound(last)
}

// syncFound makes the recovered log durable. The previous process may have been killed after a
// write or a rename, but before the corresponding sync.
func (r *recovery) syncFound(last *segment) error {
	if err := last.file.Sync(); err != nil {
		return fmt.Errorf("sync %s: %w", last.path, err)
	}
	if err := r.Files.SyncDir(r.dir); err != nil {
		return fmt.Errorf("sync %s: %w", r.dir, err)
	}
	// Create may have been interrupted right after its rename
	if r.replay.lastIndex() == 0 {
		return r.Files.SyncDir(filepath.Dir(r.dir))
	}
	return nil
}

// removeCopies removes the copies that earlier repairs saved. On a host with frequent power
// failures, they would fill the disk.
func (r *recovery) removeCopies() error {
	names, err := r.Files.List(r.dir)
	for _, name := range names {
		if strings.HasSuffix(name, segmentSuffix+brokenSuffix) {
			err = errors.Join(err, r.Files.Remove(filepath.Join(r.dir, name)))
		}
	}
	return err
}

// copySegment copies a segment to a sparse file, with holes where the segment has zeros.
func (r *recovery) copySegment(s *segment, to string) (err error) {
	out, err := r.Files.Open(to, os.O_RDWR|os.O_CREATE|os.O_TRUNC, fileMode)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, out.Close()) }()
	chunk := make([]byte, readAhead)
	for at := int64(0); at < r.tail.size; {
		n, err := s.file.ReadAt(chunk, at)
		if err != nil && !errors.Is(err, io.EOF) {
			return err
		}
		if n == 0 {
			break
		}
		if !allZero(chunk[:n]) {
			if _, err := out.WriteAt(chunk[:n], at); err != nil {
				return err
			}
		}
		at += int64(n)
	}
	return errors.Join(out.Truncate(r.tail.size), out.Sync(), r.Files.SyncDir(r.dir))
}
