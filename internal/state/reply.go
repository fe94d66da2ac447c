package state

import (
	"kvd/internal/base/wire"
	"kvd/internal/state/lease"
)

// Header is the response header, which the serving member adds to a reply.
type Header struct {
	Cluster, Member uint64
	Revision        int64 // for replies without a revision of their own
	Term            uint64
}

// The replies to commands and reads. KVs and Previous hold read-only serialized KeyValues. Each
// AppendTo method appends the corresponding etcd response message, with the reply's own revision in
// the header.
type (
	// RangeReply is the reply to a Range request.
	RangeReply struct {
		Revision int64
		KVs      [][]byte
		More     bool
		Count    int64
	}
	// PutReply is the reply to a Put request.
	PutReply struct {
		Revision int64
		Previous []byte // nil if not requested, or if the key did not exist
	}
	// DeleteReply is the reply to a DeleteRange request.
	DeleteReply struct {
		Revision, Deleted int64
		Previous          [][]byte
		*deferredReads
	}
	// TxnReply is the reply to a Txn request. Responses holds the replies of the executed
	// operations.
	TxnReply struct {
		Revision  int64
		Succeeded bool
		Responses []any
		one       [1]any // backing array for a single response
		*deferredReads
	}
	// CompactReply is the reply to a Compact request.
	CompactReply struct{ Revision int64 }
	// GrantReply is the reply to a LeaseGrant request.
	GrantReply struct {
		Revision int64
		ID       lease.ID
		TTL      int64 // seconds, as granted
	}
	// RevokeReply is the reply to a LeaseRevoke request.
	RevokeReply struct{ Revision int64 }
	// AlarmReply is the reply to an Alarm request.
	AlarmReply struct {
		Revision int64
		Alarms   []Alarm
	}
	// TokenReply is the reply to an Authenticate request.
	TokenReply struct {
		Revision     int64
		Token        string
		AuthRevision uint64 // auth revision at which the token was issued
	}
	// EmptyReply is the reply to a command whose response contains only a header.
	EmptyReply struct{ Revision int64 }
)

func boolToUint(v bool) uint64 {
	if v {
		return 1
	}
	return 0
}

// AppendTo appends a serialized ResponseHeader.
func (h Header) AppendTo(b []byte) []byte {
	b = wire.AppendInt(b, 1, h.Cluster)
	b = wire.AppendInt(b, 2, h.Member)
	b = wire.AppendInt(b, 3, uint64(h.Revision))
	return wire.AppendInt(b, 4, h.Term)
}

func (h Header) size() int {
	return wire.SizeInt(1, h.Cluster) + wire.SizeInt(2, h.Member) + wire.SizeInt(3, uint64(h.Revision)) + wire.SizeInt(4, h.Term)
}

// appendField appends the header as field 1 of a response, at revision rev.
func (h Header) appendField(b []byte, rev int64) []byte {
	h.Revision = rev
	b = wire.AppendLength(b, 1, h.size())
	return h.AppendTo(b)
}

func (h Header) sizeField(rev int64) int {
	h.Revision = rev
	return wire.SizeBytes(1, h.size())
}

// Size returns the number of bytes that AppendTo appends.
func (r *RangeReply) Size(h Header) int {
	n := h.sizeField(r.Revision) + wire.SizeInt(3, boolToUint(r.More)) + wire.SizeInt(4, uint64(r.Count))
	for _, kv := range r.KVs {
		n += wire.SizeBytes(2, len(kv))
	}
	return n
}

// AppendTo appends a serialized RangeResponse.
func (r *RangeReply) AppendTo(b []byte, h Header) []byte {
	b = h.appendField(b, r.Revision)
	for _, kv := range r.KVs {
		b = wire.AppendBytes(b, 2, kv)
	}
	b = wire.AppendInt(b, 3, boolToUint(r.More))
	return wire.AppendInt(b, 4, uint64(r.Count))
}

// Size returns the number of bytes that AppendTo appends.
func (r *PutReply) Size(h Header) int {
	n := h.sizeField(r.Revision)
	if r.Previous != nil {
		n += wire.SizeBytes(2, len(r.Previous))
	}
	return n
}

// AppendTo appends a serialized PutResponse.
func (r *PutReply) AppendTo(b []byte, h Header) []byte {
	b = h.appendField(b, r.Revision)
	if r.Previous != nil {
		b = wire.AppendBytes(b, 2, r.Previous)
	}
	return b
}

// Size returns the number of bytes that AppendTo appends.
func (r *DeleteReply) Size(h Header) int {
	n := h.sizeField(r.Revision) + wire.SizeInt(2, uint64(r.Deleted))
	for _, kv := range r.Previous {
		n += wire.SizeBytes(3, len(kv))
	}
	return n
}

// AppendTo appends a serialized DeleteRangeResponse.
func (r *DeleteReply) AppendTo(b []byte, h Header) []byte {
	b = h.appendField(b, r.Revision)
	b = wire.AppendInt(b, 2, uint64(r.Deleted))
	for _, kv := range r.Previous {
		b = wire.AppendBytes(b, 3, kv)
	}
	return b
}

// sizedReply is a reply to an operation inside a transaction.
type sizedReply interface {
	Size(Header) int
	AppendTo([]byte, Header) []byte
}

// opField returns the field number of the reply in ResponseOp.
func opField(reply any) wire.Number {
	switch reply.(type) {
	case *RangeReply:
		return 1
	case *PutReply:
		return 2
	case *DeleteReply:
		return 3
	default:
		return 4
	}
}

// Size returns the number of bytes that AppendTo appends.
func (r *TxnReply) Size(h Header) int { return h.sizeField(r.Revision) + r.sizeBody() }

// AppendTo appends a serialized TxnResponse. As in etcd, the headers of the inner responses contain
// only a revision, and the header of a nested transaction is empty.
func (r *TxnReply) AppendTo(b []byte, h Header) []byte {
	return r.appendBody(h.appendField(b, r.Revision))
}

func (r *TxnReply) sizeBody() int {
	n := wire.SizeInt(2, boolToUint(r.Succeeded))
	for _, op := range r.Responses {
		n += wire.SizeBytes(3, wire.SizeBytes(opField(op), sizeInner(op)))
	}
	return n
}

func (r *TxnReply) appendBody(b []byte) []byte {
	b = wire.AppendInt(b, 2, boolToUint(r.Succeeded))
	for _, op := range r.Responses {
		num := opField(op)
		size := sizeInner(op)
		b = wire.AppendLength(b, 3, wire.SizeBytes(num, size))
		b = wire.AppendLength(b, num, size)
		if nested, ok := op.(*TxnReply); ok {
			b = nested.appendBody(Header{}.appendField(b, 0))
		} else {
			b = op.(sizedReply).AppendTo(b, Header{})
		}
	}
	return b
}

func sizeInner(op any) int {
	if nested, ok := op.(*TxnReply); ok {
		return Header{}.sizeField(0) + nested.sizeBody()
	}
	return op.(sizedReply).Size(Header{})
}

// AppendTo appends a serialized CompactionResponse.
func (r *CompactReply) AppendTo(b []byte, h Header) []byte { return h.appendField(b, r.Revision) }

// AppendTo appends a serialized LeaseGrantResponse.
func (r *GrantReply) AppendTo(b []byte, h Header) []byte {
	b = h.appendField(b, r.Revision)
	b = wire.AppendInt(b, 2, uint64(r.ID))
	return wire.AppendInt(b, 3, uint64(r.TTL))
}

// AppendTo appends a serialized LeaseRevokeResponse.
func (r *RevokeReply) AppendTo(b []byte, h Header) []byte { return h.appendField(b, r.Revision) }

// AppendTo appends a serialized AlarmResponse.
func (r *AlarmReply) AppendTo(b []byte, h Header) []byte {
	b = h.appendField(b, r.Revision)
	for _, a := range r.Alarms {
		row := a.row()
		b = wire.AppendBytes(b, 2, row)
	}
	return b
}

// AppendTo appends a response that contains only a header.
func (r *EmptyReply) AppendTo(b []byte, h Header) []byte { return h.appendField(b, r.Revision) }

// AppendTo appends a serialized AuthenticateResponse.
func (r *TokenReply) AppendTo(b []byte, h Header) []byte {
	b = h.appendField(b, r.Revision)
	return wire.AppendBytes(b, 2, []byte(r.Token))
}
