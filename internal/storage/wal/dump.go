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
