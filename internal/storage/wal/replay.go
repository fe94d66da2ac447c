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

func (p *replay) read(in *reader) error {
	for {
		rec, err := in.next()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if err := p.apply(rec); err != nil {
			return corrupt(in.path, rec.offset, "%v", err)
		}
	}
}

func (p *replay) apply(rec record) (err error) {
	switch rec.kind {
	case KindCRC:
		return nil
	case KindMetadata:
		return p.checkMetadata(rec.data)
	case KindState:
		p.state, err = parseState(rec.data)
		if err != nil {
			return fmt.Errorf("hard state: %w", err)
		}
		return nil
	case KindEntry:
		e, err := parseEntry(rec.data)
		if err != nil {
			return fmt.Errorf("entry: %w", err)
		}
		return p.applyEntry(e)
	case KindSnapshot:
		s, err := parseSnapshot(rec.data)
		if err != nil {
			return fmt.Errorf("snapshot record: %w", err)
		}
		return p.applySnapshot(s)
	}
	return fmt.Errorf("record of unknown %v: it was written by a newer version", rec.kind)
}

// checkMetadata reads the identity, which must be the same in all segments.
func (p *replay) checkMetadata(data []byte) (err error) {
	if p.metadata != nil {
		if !bytes.Equal(p.metadata, data) {
			return errors.New("the segment belongs to another member or cluster than the preceding segments")
		}
		return nil
	}
	p.metadata = append([]byte{}, data...)
	p.identity, err = parseIdentity(data)
	if err != nil {
		return fmt.Errorf("metadata: %w", err)
	}
	return nil
}

// applyEntry appends an entry. It first removes any existing entries at or after that index.
func (p *replay) applyEntry(e *raftpb.Entry) error {
	index := e.GetIndex()
	if e.Index == nil || e.Term == nil || e.GetType() != raftpb.EntryNormal && len(e.Data) == 0 {
		// The CRC does not cover a record's kind, so this may be a hard state whose kind is
		// damaged.
		return errors.New("entry has no index or term, or is a membership change without data")
	}
	if index <= p.start.Index {
		p.entries = nil
		p.discarded = nil
		p.startTerm = e.GetTerm()
		p.startEntrySeen = index == p.start.Index
		return nil
	}
	keep := index - p.start.Index - 1
	if keep > 0 && keep > uint64(len(p.entries)) && keep <= uint64(len(p.discarded)) {
		// After a restart, etcd keeps the entries that a snapshot from the leader should have
		// discarded, and appends after them.
		p.entries = p.discarded
	}
	p.discarded = nil
	if have := uint64(len(p.entries)); keep > have {
		return fmt.Errorf("entry %d follows entry %d: the entries in between are missing", index, p.start.Index+have)
	}
	p.entries = append(p.entries[:keep], e)
	return nil
}

func (p *replay) applySnapshot(s Snapshot) error {
	if s.Index != p.start.Index {
		return nil
	}
	if s.Term != p.start.Term {
		return fmt.Errorf("snapshot record of index %d has term %d, not %d", s.Index, s.Term, p.start.Term)
	}
	p.startFound = true
	p.start.ConfState = s.ConfState
	if s.Index > 0 && (!p.startEntrySeen || p.startTerm != s.Term) {
		p.discarded = p.entries // a snapshot from the leader replaces all entries
		p.entries = nil
	}
	return nil
}

// checkComplete verifies that the log contains everything that a member needs to start.
func (p *replay) checkComplete(dir string) error {
	if !p.startFound && !(p.startGiven && p.startEntrySeen && p.startTerm == p.start.Term) {
		return corrupt(dir, -1, "no snapshot record or entry matches the start position (index %d, term %d)", p.start.Index, p.start.Term)
	}
	if p.metadata == nil {
		return corrupt(dir, -1, "no metadata record identifies the member")
	}
	last := p.start.Index + uint64(len(p.entries))
	if p.state.Commit > last {
		return corrupt(dir, -1, "entries up to %d were committed, but the log ends with entry %d", p.state.Commit, last)
	}
	// A change of only the commit index is not synced, so the stored commit index may be behind the
	// database.
	p.state.Commit = max(p.state.Commit, p.start.Index)
	return nil
}
