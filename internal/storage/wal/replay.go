package wal

import (
	"bytes"
	"errors"
	"fmt"
	"io"

	"go.etcd.io/raft/v3/raftpb"
)

// replay applies the records of a log, in order, and keeps the entries after start.
type replay struct {
	start          Snapshot
	startGiven     bool // start is Options.OpenAt: it need not have a snapshot record
	startFound     bool // a snapshot record for start was seen
	startEntrySeen bool // an entry at start.Index was seen
	startTerm      uint64
	entries        []*raftpb.Entry
	discarded      []*raftpb.Entry // entries that the last snapshot record discarded; see applyEntry
	state          State
	metadata       []byte
	identity       Identity
}

func (r *replay) read(in *reader) error {
	for {
		rec, err := in.next()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if err := r.apply(rec); err != nil {
			return corrupt(in.path, rec.offset, "%v", err)
		}
	}
}

func (r *replay) apply(rec record) (err error) {
	switch rec.kind {
	case KindCRC:
		return nil
	case KindMetadata:
		return r.checkMetadata(rec.data)
	case KindState:
		r.state, err = parseState(rec.data)
		if err != nil {
			return fmt.Errorf("hard state: %w", err)
		}
		return nil
	case KindEntry:
		e, err := parseEntry(rec.data)
		if err != nil {
			return fmt.Errorf("entry: %w", err)
		}
		return r.applyEntry(e)
	case KindSnapshot:
		s, err := parseSnapshot(rec.data)
		if err != nil {
			return fmt.Errorf("snapshot record: %w", err)
		}
		return r.applySnapshot(s)
	}
	return fmt.Errorf("record of unknown %v: it was written by a newer version", rec.kind)
}

// checkMetadata reads the identity, which must be the same in all segments.
func (r *replay) checkMetadata(data []byte) (err error) {
	if r.metadata != nil {
		if !bytes.Equal(r.metadata, data) {
			return errors.New("the segment belongs to another member or cluster than the preceding segments")
		}
		return nil
	}
	r.metadata = append([]byte{}, data...)
	r.identity, err = parseIdentity(data)
	if err != nil {
		return fmt.Errorf("metadata: %w", err)
	}
	return nil
}

// applyEntry appends an entry. It first removes any existing entries at or after that index.
func (r *replay) applyEntry(e *raftpb.Entry) error {
	index := e.GetIndex()
	if e.Index == nil || e.Term == nil || e.GetType() != raftpb.EntryNormal && len(e.Data) == 0 {
		// The CRC does not cover a record's kind, so this may be a hard state whose kind is
		// damaged.
		return errors.New("entry has no index or term, or is a membership change without data")
	}
	if index <= r.start.Index {
		r.entries = nil
		r.discarded = nil
		r.startTerm = e.GetTerm()
		r.startEntrySeen = index == r.start.Index
		return nil
	}
	keep := index - r.start.Index - 1
	if keep > 0 && keep > uint64(len(r.entries)) && keep <= uint64(len(r.discarded)) {
		// After a restart, etcd keeps the entries that a snapshot from the leader should have
		// discarded, and appends after them.
		r.entries = r.discarded
	}
	r.discarded = nil
	if have := uint64(len(r.entries)); keep > have {
		return fmt.Errorf("entry %d follows entry %d: the entries in between are missing", index, r.start.Index+have)
	}
	r.entries = append(r.entries[:keep], e)
	return nil
}

func (r *replay) applySnapshot(s Snapshot) error {
	if s.Index != r.start.Index {
		return nil
	}
	if s.Term != r.start.Term {
		return fmt.Errorf("snapshot record of index %d has term %d, not %d", s.Index, s.Term, r.start.Term)
	}
	r.startFound = true
	r.start.ConfState = s.ConfState
	if s.Index > 0 && (!r.startEntrySeen || r.startTerm != s.Term) {
		r.discarded = r.entries // a snapshot from the leader replaces all entries
		r.entries = nil
	}
	return nil
}

// checkComplete verifies that the log contains everything that a member needs to start.
func (r *replay) checkComplete(dir string) error {
	if !r.startFound && !(r.startGiven && r.startEntrySeen && r.startTerm == r.start.Term) {
		return corrupt(dir, -1, "no snapshot record or entry matches the start position (index %d, term %d)", r.start.Index, r.start.Term)
	}
	if r.metadata == nil {
		return corrupt(dir, -1, "no metadata record identifies the member")
	}
	last := r.start.Index + uint64(len(r.entries))
	if r.state.Commit > last {
		return corrupt(dir, -1, "entries up to %d were committed, but the log ends with entry %d", r.state.Commit, last)
	}
	// A change of only the commit index is not synced, so the stored commit index may be behind the
	// database.
	r.state.Commit = max(r.state.Commit, r.start.Index)
	return nil
}
