package wal

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/invariant"
	"kvd/internal/base/wire"
	"kvd/internal/storage/entries"
)

// Kind is the type of a record.
type Kind uint64

// The record kinds. Their values are part of the file format.
const (
	KindMetadata Kind = iota + 1 // the Identity; second record of each segment
	KindEntry                    // a Raft entry
	KindState                    // the Raft hard state
	KindCRC                      // CRC of all preceding records; first record of each segment
	KindSnapshot                 // a snapshot at which Open can start
)

// String returns the kind's name.
func (k Kind) String() string {
	switch k {
	case KindMetadata:
		return "metadata"
	case KindEntry:
		return "entry"
	case KindState:
		return "state"
	case KindCRC:
		return "crc"
	case KindSnapshot:
		return "snapshot"
	}
	return fmt.Sprintf("kind %d", uint64(k))
}

const (
	lengthSize = 8   // length word at the start of each frame
	alignment  = 8   // frame sizes are multiples of this, so no length word crosses a sector
	sectorSize = 512 // a disk writes a sector completely or not at all
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// encoder accumulates the frames of one write. It reuses its buffer.
type encoder struct {
	buf     []byte
	crc     uint32 // running CRC of all record data since the log was created
	scratch [64]byte
}

// addFrame appends a frame whose record data is head followed by body. Passing two parts lets an
// entry's data be copied only once. If head is nil, the record has no data field.
func (e *encoder) addFrame(kind Kind, head, body []byte) {
	e.crc = crc32.Update(e.crc, castagnoli, head)
	if len(body) > 0 {
		e.crc = crc32.Update(e.crc, castagnoli, body)
	}
	data := len(head) + len(body)
	size := wire.SizeVarint(1, uint64(kind)) + wire.SizeVarint(2, uint64(e.crc))
	if head != nil {
		size += wire.SizeBytes(3, data)
	}
	pad := -size & (alignment - 1)
	e.buf = binary.LittleEndian.AppendUint64(e.buf, packLength(size, pad))
	e.buf = wire.AppendVarint(wire.AppendVarint(e.buf, 1, uint64(kind)), 2, uint64(e.crc))
	if head != nil {
		e.buf = append(wire.AppendLength(e.buf, 3, data), head...)
		e.buf = append(e.buf, body...)
	}
	e.buf = append(e.buf, zeros[:pad]...)
}

// addCRC appends the first frame of a segment.
func (e *encoder) addCRC() { e.addFrame(KindCRC, nil, nil) }

func (e *encoder) addIdentity(id Identity) {
	e.addFrame(KindMetadata, appendIdentity(e.scratch[:0], id), nil)
}

func (e *encoder) addEntry(entry *raftpb.Entry) {
	if tail := entry.ProtoReflect().GetUnknown(); len(tail) > 0 {
		e.addFrame(KindEntry, entries.Append(nil, entry), nil) // keep the fields of a newer version
		return
	}
	e.addFrame(KindEntry, entries.AppendHeader(e.scratch[:0], entry), entry.Data)
}

func (e *encoder) addState(s State) {
	e.addFrame(KindState, appendState(e.scratch[:0], s), nil)
}

func (e *encoder) addSnapshot(s Snapshot) error {
	data, err := appendSnapshot(e.scratch[:0], s)
	if err != nil {
		return err
	}
	e.addFrame(KindSnapshot, data, nil)
	return nil
}

// checkFrames checks that the frames in buf can be read; see package invariant.
func (e *encoder) checkFrames() {
	for at := 0; at < len(e.buf); {
		_, next, ok := frameAt(e.buf, at)
		invariant.Check(ok && next%alignment == 0, "bad frame at %d of %d", at, len(e.buf))
		at = next
	}
}

// packLength returns the length word of a frame. The lower 56 bits are the size of the record.
// The upper 8 bits are 0, or 0x80 plus the number of padding bytes after the record.
func packLength(size, pad int) uint64 {
	word := uint64(size)
	if pad > 0 {
		word |= uint64(0x80|pad) << 56
	}
	return word
}

// unpackLength reverses packLength. It returns an error for a word that packLength cannot produce.
func unpackLength(word uint64) (size int64, pad int64, err error) {
	size = int64(word &^ (0xff << 56))
	switch top := word >> 56; {
	case top == 0:
		return size, 0, nil // no padding, or written by an etcd that did not pad
	case top&^7 != 0x80 || top&7 == 0:
		return 0, 0, fmt.Errorf("length word %#016x has invalid flags", word)
	default:
		pad = int64(top & 7)
	}
	if (size+pad)%alignment != 0 {
		return 0, 0, fmt.Errorf("length word %#016x has invalid padding", word)
	}
	return size, pad, nil
}

// record is the content of a frame. Its data aliases the reader's buffer.
type record struct {
	kind   Kind
	crc    uint32
	data   []byte
	offset int64 // offset of the frame in its file
}

var errMalformedRecord = errors.New("malformed WAL record")

// parseRecord decodes a record. As in protobuf, it skips unknown fields, and the last occurrence of
// a field wins.
func parseRecord(b []byte) (r record, err error) {
	f := wire.Read(b)
	for f.Next() {
		switch {
		case f.IsVarint(1):
			r.kind = Kind(f.Uint)
		case f.IsVarint(2):
			r.crc = uint32(f.Uint)
		case f.IsBytes(3):
			r.data = f.Bytes
		}
	}
	if f.Err() != nil {
		return record{}, errMalformedRecord
	}
	return r, nil
}

// headerMatchesSize reports whether b can be the beginning of a record of the given size. It
// returns true if b is too short to tell.
func headerMatchesSize(b []byte, size int64) bool {
	left := size
	for field := protowire.Number(1); field <= 3; field++ {
		if left == 0 && field == 3 {
			return true // a record without data
		}
		if len(b) == 0 {
			return true
		}
		want := byte(field)<<3 | byte(protowire.VarintType)
		if field == 3 {
			want = 3<<3 | byte(protowire.BytesType)
		}
		if b[0] != want {
			return false
		}
		v, n := protowire.ConsumeVarint(b[1:])
		if n < 0 {
			return len(b) <= 10 // b ends within the varint
		}
		b = b[1+n:]
		left -= 1 + int64(n)
		if field == 3 {
			return left >= 0 && v == uint64(left)
		}
	}
	return false
}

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
