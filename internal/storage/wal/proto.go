package wal

import (
	"errors"
	"fmt"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/wire"
	"kvd/internal/storage/entries"
)

// Identity holds the IDs of the member and the cluster that a log belongs to.
type Identity struct{ Member, Cluster uint64 }

// Snapshot is a position at which replay can start, because the database includes all entries up to
// Index.
type Snapshot struct {
	Index, Term uint64
	ConfState   *raftpb.ConfState // membership at Index; nil only at index 0
}

// State is the Raft hard state.
type State struct{ Term, Vote, Commit uint64 }

func parseHardState(hs *raftpb.HardState) State {
	return State{Term: hs.GetTerm(), Vote: hs.GetVote(), Commit: hs.GetCommit()}
}

func (s State) message() *raftpb.HardState {
	if s == (State{}) {
		return nil // tells Raft that there is no state yet
	}
	return &raftpb.HardState{Term: &s.Term, Vote: &s.Vote, Commit: &s.Commit}
}

var errMalformed = errors.New("malformed")

func appendIdentity(b []byte, id Identity) []byte {
	return wire.AppendVarint(wire.AppendVarint(b, 1, id.Member), 2, id.Cluster)
}

func appendState(b []byte, s State) []byte {
	return wire.AppendVarint(wire.AppendVarint(wire.AppendVarint(b, 1, s.Term), 2, s.Vote), 3, s.Commit)
}

func appendSnapshot(b []byte, s Snapshot) ([]byte, error) {
	b = wire.AppendVarint(wire.AppendVarint(b, 1, s.Index), 2, s.Term)
	if s.ConfState == nil {
		return b, nil
	}
	conf, err := proto.Marshal(s.ConfState)
	if err != nil {
		return nil, fmt.Errorf("encode conf state: %w", err)
	}
	return wire.AppendBytes(b, 3, conf), nil
}

func parseIdentity(b []byte) (id Identity, err error) {
	r := wire.Read(b)
	for r.Next() {
		switch {
		case r.IsVarint(1):
			id.Member = r.Uint
		case r.IsVarint(2):
			id.Cluster = r.Uint
		}
	}
	if r.Err() != nil {
		err = errMalformed
	}
	return id, err
}

// parseState decodes a hard state, and requires exactly its three fields. The CRC covers a record's
// data but not its kind, so an entry with a damaged kind could otherwise be mistaken for a hard
// state.
func parseState(b []byte) (s State, err error) {
	var seen [5]bool
	r := wire.Read(b)
	for r.Next() {
		switch {
		case r.IsVarint(1):
			s.Term = r.Uint
		case r.IsVarint(2):
			s.Vote = r.Uint
		case r.IsVarint(3):
			s.Commit = r.Uint
		}
		seen[min(r.Num, 4)] = true
	}
	if r.Err() != nil || seen != [5]bool{false, true, true, true, false} {
		err = errMalformed
	}
	return s, err
}

func parseSnapshot(b []byte) (s Snapshot, err error) {
	var index, term bool
	r := wire.Read(b)
	for r.Next() {
		switch {
		case r.IsVarint(1):
			s.Index = r.Uint
			index = true
		case r.IsVarint(2):
			s.Term = r.Uint
			term = true
		case r.IsBytes(3):
			s.ConfState = &raftpb.ConfState{}
			err = proto.Unmarshal(r.Bytes, s.ConfState)
		}
	}
	if r.Err() != nil || !index || !term {
		err = errors.Join(errMalformed, err)
	}
	return s, err
}

// parseEntry decodes an entry. The result does not alias b.
func parseEntry(b []byte) (*raftpb.Entry, error) {
	e, err := new(entries.Slot).Parse(b)
	if err == nil && e.Data != nil {
		e.Data = append(make([]byte, 0, len(e.Data)), e.Data...)
	}
	return e, err
}
