package state

import (
	"encoding/binary"
	"fmt"
	"unicode/utf8"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/wire"
)

// Request is a command in the Raft log. It is etcd's own message type, with exactly one field set
// in addition to the header.
type Request = pb.InternalRaftRequest

// This file decodes the most frequent requests without reflection. Their byte fields alias the
// input. Any unusual message (unknown fields, repeated singular messages, wrong wire types) falls
// back to package proto, so the result is always the same as with package proto alone.

// DecodePut decodes a PutRequest. The result aliases b.
func DecodePut(b []byte) (*pb.PutRequest, error) { return decodeFast(b, &pb.PutRequest{}, putFields) }

// DecodeRange decodes a RangeRequest. The result aliases b.
func DecodeRange(b []byte) (*pb.RangeRequest, error) {
	return decodeFast(b, &pb.RangeRequest{}, rangeFields)
}

// DecodeDeleteRange decodes a DeleteRangeRequest. The result aliases b.
func DecodeDeleteRange(b []byte) (*pb.DeleteRangeRequest, error) {
	return decodeFast(b, &pb.DeleteRangeRequest{}, deleteFields)
}

// DecodeLeaseGrant decodes a LeaseGrantRequest.
func DecodeLeaseGrant(b []byte) (*pb.LeaseGrantRequest, error) {
	return decodeFast(b, &pb.LeaseGrantRequest{}, grantFields)
}

// decodeFast decodes b into m by calling set for each field. If set returns false, decodeFast
// decodes the whole message with package proto instead.
func decodeFast[M proto.Message](b []byte, m M, set func(M, wire.Field) bool) (M, error) {
	if eachField(b, func(f wire.Field) bool { return set(m, f) }) {
		return m, nil
	}
	proto.Reset(m)
	return m, proto.Unmarshal(b, m) // not wrapped, because clients see the error text
}

// eachField calls set for each field of b. It returns false if b is malformed, if a field is
// neither a varint nor bytes, or if set returns false.
func eachField(b []byte, set func(wire.Field) bool) bool {
	r := wire.Read(b)
	for r.Next() {
		// Passing r.Field would copy it through memory, which makes decoding a Txn 7% slower.
		if r.Type != wire.Varint && r.Type != wire.Bytes || !set(wire.Field{Num: r.Num, Type: r.Type, Uint: r.Uint, Bytes: r.Bytes}) {
			return false
		}
	}
	return r.Err() == nil
}

func putFields(r *pb.PutRequest, f wire.Field) bool {
	switch {
	case f.IsBytes(1):
		r.Key = f.Bytes
	case f.IsBytes(2):
		r.Value = f.Bytes
	case f.IsVarint(3):
		r.Lease = int64(f.Uint)
	case f.IsVarint(4):
		r.PrevKv = f.Uint != 0
	case f.IsVarint(5):
		r.IgnoreValue = f.Uint != 0
	case f.IsVarint(6):
		r.IgnoreLease = f.Uint != 0
	default:
		return false
	}
	return true
}

func rangeFields(r *pb.RangeRequest, f wire.Field) bool {
	if f.Type == wire.Bytes {
		switch f.Num {
		case 1:
			r.Key = f.Bytes
		case 2:
			r.RangeEnd = f.Bytes
		default:
			return false
		}
		return true
	}
	switch f.Num {
	case 3:
		r.Limit = int64(f.Uint)
	case 4:
		r.Revision = int64(f.Uint)
	case 5:
		r.SortOrder = pb.RangeRequest_SortOrder(f.Uint)
	case 6:
		r.SortTarget = pb.RangeRequest_SortTarget(f.Uint)
	case 7:
		r.Serializable = f.Uint != 0
	case 8:
		r.KeysOnly = f.Uint != 0
	case 9:
		r.CountOnly = f.Uint != 0
	case 10:
		r.MinModRevision = int64(f.Uint)
	case 11:
		r.MaxModRevision = int64(f.Uint)
	case 12:
		r.MinCreateRevision = int64(f.Uint)
	case 13:
		r.MaxCreateRevision = int64(f.Uint)
	default:
		return false
	}
	return true
}

func deleteFields(r *pb.DeleteRangeRequest, f wire.Field) bool {
	switch {
	case f.IsBytes(1):
		r.Key = f.Bytes
	case f.IsBytes(2):
		r.RangeEnd = f.Bytes
	case f.IsVarint(3):
		r.PrevKv = f.Uint != 0
	default:
		return false
	}
	return true
}

func grantFields(r *pb.LeaseGrantRequest, f wire.Field) bool {
	switch {
	case f.IsVarint(1):
		r.TTL = int64(f.Uint)
	case f.IsVarint(2):
		r.ID = int64(f.Uint)
	default:
		return false
	}
	return true
}

// Field numbers of InternalRaftRequest.
const (
	fieldPut         = 4
	fieldDeleteRange = 5
	fieldTxn         = 6
	fieldLeaseGrant  = 8
	fieldHeader      = 100
)

// Encode serializes a command for the Raft log. raw is the request as the client serialized it, or
// nil. It is copied verbatim, unless an etcd member might decode it differently.
func Encode(r *Request, raw []byte) ([]byte, error) {
	return AppendEncoded(make([]byte, 0, len(raw)+64), r, raw)
}

// AppendEncoded is like Encode, but appends to b.
func AppendEncoded(b []byte, r *Request, raw []byte) ([]byte, error) {
	if num := spliceField(r); raw != nil && num != 0 {
		if isPortable(num, raw) {
			return appendHeader(wire.AppendBytes(b, num, raw), r.Header), nil
		}
		// Drop unknown fields. Package proto also treats a known field with the wrong wire type as
		// unknown, but an etcd member may fail to decode such a field.
		r = &Request{Header: r.Header}
		if err := (proto.UnmarshalOptions{Merge: true, DiscardUnknown: true}).Unmarshal(wire.AppendBytes(nil, num, raw), r); err != nil {
			return nil, fmt.Errorf("encode command: %w", err)
		}
	}
	if g := r.LeaseGrant; g != nil {
		var inner [3 * (1 + binary.MaxVarintLen64)]byte
		fields := wire.AppendInt(wire.AppendInt(inner[:0], 1, uint64(g.TTL)), 2, uint64(g.ID))
		b = wire.AppendBytes(b, fieldLeaseGrant, append(fields, g.ProtoReflect().GetUnknown()...))
		return appendHeader(b, r.Header), nil
	}
	b, err := proto.MarshalOptions{}.MarshalAppend(b, r)
	if err != nil {
		return nil, fmt.Errorf("encode command: %w", err)
	}
	return b, nil
}

// spliceField returns the field number of the request if Encode may copy its raw bytes, and 0
// otherwise.
func spliceField(r *Request) wire.Number {
	switch {
	case r.Put != nil:
		return fieldPut
	case r.Txn != nil:
		return fieldTxn
	case r.DeleteRange != nil:
		return fieldDeleteRange
	default:
		return 0
	}
}

func appendHeader(b []byte, h *pb.RequestHeader) []byte {
	size := wire.SizeVarint(1, h.GetID()) + wire.SizeInt(3, h.GetAuthRevision())
	if h.GetUsername() != "" {
		size += wire.SizeBytes(2, len(h.Username))
	}
	b = wire.AppendVarint(wire.AppendLength(b, fieldHeader, size), 1, h.GetID())
	return wire.AppendInt(wire.AppendNonEmpty(b, 2, h.GetUsername()), 3, h.GetAuthRevision())
}

// Slot is the memory for one decoded log entry. A caller that decodes many entries can reuse it.
type Slot struct {
	request Request
	header  pb.RequestHeader
	put     pb.PutRequest
}

// requestFields decodes one field of r, which is s.request.
func (s *Slot) requestFields(r *Request, f wire.Field) bool {
	if f.Type == wire.Varint {
		return false
	}
	taken := r.Put != nil || r.Txn != nil || r.DeleteRange != nil
	switch f.Num {
	case fieldPut:
		r.Put = &s.put
		return !taken && eachField(f.Bytes, func(f wire.Field) bool { return putFields(r.Put, f) })
	case fieldTxn:
		m := &txnMessages{}
		r.Txn = &m.request
		return !taken && eachField(f.Bytes, m.field)
	case fieldDeleteRange:
		r.DeleteRange = &pb.DeleteRangeRequest{}
		return !taken && eachField(f.Bytes, func(f wire.Field) bool { return deleteFields(r.DeleteRange, f) })
	case fieldHeader:
		if r.Header != nil {
			return false
		}
		r.Header = &s.header
		return eachField(f.Bytes, func(f wire.Field) bool { return headerFields(r.Header, f) })
	}
	return false
}

func headerFields(h *pb.RequestHeader, f wire.Field) bool {
	switch {
	case f.IsVarint(1):
		h.ID = f.Uint
	case f.IsBytes(2) && utf8.Valid(f.Bytes):
		h.Username = string(f.Bytes)
	case f.IsVarint(3):
		h.AuthRevision = f.Uint
	default:
		return false
	}
	return true
}
