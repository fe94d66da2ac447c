package wal

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"go.etcd.io/raft/v3/raftpb"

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

// FirstIndex is like Log.FirstIndex.
func (h *Health) FirstIndex() (uint64, error) { return h.view.FirstIndex() }

// Entries is like Log.Entries. It reads the files again, so the log must not have been opened since Check.
func (h *Health) Entries(lo, hi, size uint64) ([]*raftpb.Entry, error) {
	return h.view.Entries(lo, hi, size)
}

// Check reads the log in dir as Open does, and returns the same errors, but changes nothing.
// It fails if another process has the log open.
func Check(dir string, o Options) (h Health, err error) {
	o.complete()
	o.LoadBytes = 1 // Health needs only the terms.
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
		view: new(r.memoryLog()),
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

// Record is a decoded record. Of the last four fields, only the one that matches Kind is set.
type Record struct {
	File     string // name of the segment
	Offset   int64
	Kind     Kind
	CRC      uint32
	Identity Identity
	Entry    *raftpb.Entry
	State    State
	Snapshot Snapshot
}

// Dump calls visit for each record of the log in dir, until visit returns an error. It takes no
// lock and modifies nothing. It returns a *CorruptError for any damage, including a torn write that
// Open would repair.
func Dump(dir string, visit func(Record) error) error {
	segments, _, err := listSegments(vfs.OS{}, dir)
	if err != nil {
		return err
	}
	var chain *uint32
	for i, s := range segments {
		if i > 0 && s.seq != segments[i-1].seq+1 {
			return checkContiguous(dir, segments[i-1:i+1])
		}
		crc, err := dumpSegment(s.path, chain, visit)
		if err != nil {
			return err
		}
		chain = &crc
	}
	return nil
}

func dumpSegment(path string, chain *uint32, visit func(Record) error) (crc uint32, err error) {
	file, err := vfs.OS{}.Open(path, os.O_RDONLY, fileMode)
	if err != nil {
		return 0, fmt.Errorf("open WAL segment: %w", err)
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	in, err := newReader(file, path, chain)
	if err != nil {
		return 0, err
	}
	for {
		rec, err := in.next()
		var bad *badFrame
		switch {
		case errors.Is(err, io.EOF) && in.offset == 0:
			return 0, corrupt(path, 0, "the segment has no records; segments are created atomically, so a crash cannot have caused this")
		case errors.Is(err, io.EOF):
			return in.crc, nil
		case errors.As(err, &bad):
			return 0, in.corrupt(bad)
		case err != nil:
			return 0, err
		}
		out, err := rec.export(path)
		if err != nil {
			return 0, corrupt(path, rec.offset, "%v record: %v", rec.kind, err)
		}
		if err := visit(out); err != nil {
			return 0, err
		}
	}
}

func (r record) export(path string) (out Record, err error) {
	out = Record{File: filepath.Base(path), Offset: r.offset, Kind: r.kind, CRC: r.crc}
	switch r.kind {
	case KindMetadata:
		out.Identity, err = parseIdentity(r.data)
	case KindEntry:
		out.Entry, err = parseEntry(r.data)
	case KindState:
		out.State, err = parseState(r.data)
	case KindSnapshot:
		out.Snapshot, err = parseSnapshot(r.data)
	}
	return out, err
}

// IdentityOf reads the identity of the log in dir, even if Open would reject the log. It takes no
// lock and modifies nothing. Every segment begins with the identity, and IdentityOf uses the first
// readable one.
func IdentityOf(dir string) (Identity, error) {
	files := vfs.OS{}
	segments, _, err := listSegments(files, dir)
	if err != nil {
		return Identity{}, err
	}
	errs := []error{fmt.Errorf("%s: no WAL segment contains a readable member ID", dir)}
	for _, s := range segments {
		id, err := identityIn(files, s.path)
		if err == nil {
			return id, nil
		}
		errs = append(errs, err)
	}
	return Identity{}, errors.Join(errs...)
}

func identityIn(files vfs.FS, path string) (id Identity, err error) {
	file, err := files.Open(path, os.O_RDONLY, fileMode)
	if err != nil {
		return Identity{}, fmt.Errorf("open WAL segment: %w", err)
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	in, err := newReader(file, path, nil)
	if err != nil {
		return Identity{}, err
	}
	for {
		rec, err := in.next()
		if err != nil {
			return Identity{}, fmt.Errorf("%s: %w", path, err)
		}
		switch rec.kind {
		case KindMetadata:
			return parseIdentity(rec.data)
		case KindCRC:
		default:
			return Identity{}, corrupt(path, rec.offset, "the segment begins with a record of type %v instead of the member ID", rec.kind)
		}
	}
}
