package peer

import (
	"errors"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/wire"
	"kvd/internal/storage/entries"
)

// Field numbers of raftpb.Message. The codec is handwritten, because each put takes two or three
// messages and reflection would dominate the cost of the transport.
const (
	messageType       = 1
	messageTo         = 2
	messageFrom       = 3
	messageTerm       = 4
	messageLogTerm    = 5
	messageIndex      = 6
	messageEntries    = 7
	messageCommit     = 8
	messageSnapshot   = 9
	messageReject     = 10
	messageRejectHint = 11
	messageContext    = 12
	messageVote       = 13
)

var errMalformed = errors.New("malformed message")

func appendVarint(b []byte, num wire.Number, v *uint64) []byte {
	if v == nil {
		return b
	}
	return wire.AppendVarint(b, num, *v)
}

// appendMessage appends the encoding of m to b. The result is the same as with package proto.
func appendMessage(b []byte, m *raftpb.Message) ([]byte, error) {
	if m.Responses != nil || len(m.ProtoReflect().GetUnknown()) > 0 {
		return proto.MarshalOptions{}.MarshalAppend(b, m) // the local raft never sends such a message
	}
	if m.Type != nil {
		b = wire.AppendVarint(b, messageType, uint64(*m.Type))
	}
	b = appendVarint(b, messageTo, m.To)
	b = appendVarint(b, messageFrom, m.From)
	b = appendVarint(b, messageTerm, m.Term)
	b = appendVarint(b, messageLogTerm, m.LogTerm)
	b = appendVarint(b, messageIndex, m.Index)
	for _, e := range m.Entries {
		b = entries.Append(wire.AppendLength(b, messageEntries, entries.Size(e)), e)
	}
	b = appendVarint(b, messageCommit, m.Commit)
	if m.Snapshot != nil {
		snapshot, err := proto.Marshal(m.Snapshot)
		if err != nil {
			return b, err
		}
		b = wire.AppendBytes(b, messageSnapshot, snapshot)
	}
	if m.Reject != nil {
		b = wire.AppendVarint(b, messageReject, protowire.EncodeBool(*m.Reject))
	}
	b = appendVarint(b, messageRejectHint, m.RejectHint)
	if m.Context != nil {
		b = wire.AppendBytes(b, messageContext, m.Context)
	}
	return appendVarint(b, messageVote, m.Vote), nil
}

// messageBox is a message with everything that its pointers point to, in one allocation.
type messageBox struct {
	message                                                  raftpb.Message
	kind                                                     raftpb.MessageType
	to, from, term, logTerm, index, commit, vote, rejectHint uint64
	reject                                                   bool
}

// parseMessage decodes a message. The result aliases b.
func parseMessage(b []byte) (*raftpb.Message, error) {
	count := 0
	r := wire.Read(b)
	for r.Next() {
		if r.Num == messageEntries {
			count++
		}
	}
	if r.Err() != nil {
		return nil, errMalformed
	}
	box := &messageBox{}
	if count > 0 {
		box.message.Entries = make([]*raftpb.Entry, 0, count)
	}
	slots := make([]entries.Slot, count)
	for r := wire.Read(b); r.Next(); {
		switch {
		case r.Type == wire.Varint && box.number(r.Num, r.Uint):
		case r.IsBytes(messageEntries):
			e, err := slots[0].Parse(r.Bytes)
			if err != nil {
				return nil, err
			}
			box.message.Entries = append(box.message.Entries, e)
			slots = slots[1:]
		case r.IsBytes(messageContext):
			box.message.Context = r.Bytes
		default:
			return parseUncommonMessage(b)
		}
	}
	return &box.message, nil
}

// number sets a numeric field. It returns false for an unknown field or message type.
func (box *messageBox) number(num wire.Number, v uint64) bool {
	m := &box.message
	set := func(to *uint64, field **uint64) {
		*to = v
		*field = to
	}
	switch num {
	case messageType:
		if v > uint64(raftpb.MsgForgetLeader) {
			return false
		}
		box.kind = raftpb.MessageType(v)
		m.Type = &box.kind
	case messageTo:
		set(&box.to, &m.To)
	case messageFrom:
		set(&box.from, &m.From)
	case messageTerm:
		set(&box.term, &m.Term)
	case messageLogTerm:
		set(&box.logTerm, &m.LogTerm)
	case messageIndex:
		set(&box.index, &m.Index)
	case messageCommit:
		set(&box.commit, &m.Commit)
	case messageReject:
		box.reject = v != 0
		m.Reject = &box.reject
	case messageRejectHint:
		set(&box.rejectHint, &m.RejectHint)
	case messageVote:
		set(&box.vote, &m.Vote)
	default:
		return false
	}
	return true
}

// parseUncommonMessage decodes a message with rare or unknown fields. It is slower than parseMessage,
// but preserves all fields.
func parseUncommonMessage(b []byte) (*raftpb.Message, error) {
	m := &raftpb.Message{}
	if err := proto.Unmarshal(b, m); err != nil {
		return nil, errMalformed
	}
	return m, nil
}
