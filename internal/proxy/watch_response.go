package proxy

import (
	"cmp"
	"errors"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/wire"
	"kvd/internal/transport/rpc"
)

// The protobuf field numbers that the proxy reads in WatchResponse, Event, KeyValue and
// ResponseHeader.
const (
	responseHeader   wire.Number = 1
	responseWatchID  wire.Number = 2
	responseCreated  wire.Number = 3
	responseCanceled wire.Number = 4
	responseCompact  wire.Number = 5
	responseReason   wire.Number = 6
	responseFragment wire.Number = 7
	responseEvents   wire.Number = 11
	eventKV          wire.Number = 2
	kvModRevision    wire.Number = 3
	headerRevision   wire.Number = 3
)

var errWire = errors.New("kvd proxy: malformed watch response from a member")

// response is a partially decoded watch response from a member.
type response struct {
	header   []byte // a copy, because it outlives the other fields
	revision int64  // the revision in the header
	id       int64
	created  bool
	canceled bool
	compact  int64
	fragment bool
	events   int
	first    int64  // revision of the first event, if any
	last     int64  // revision of the last event, if any
	tail     []byte // the raw encoding of all fields except the header and the watch ID
	// The field same caches the last reply that was built from the whole tail, and sameID is that
	// reply's watch ID. Clients with the same ID share that reply, which is common because most
	// streams have one watch. Both fields are guarded by watches.mu.
	same   *reply
	sameID int64
}

// noID is a value that matches no watch ID.
const noID = -1 << 63

// parseResponse parses a watch response. The result does not reference data.
func parseResponse(data []byte) (*response, error) {
	r := &response{sameID: noID}
	f := wire.Read(data)
	for f.Next() {
		switch f.Num {
		case responseHeader:
			r.header = slices.Clone(f.Bytes)
			r.revision = int64(wire.Find(f.Bytes, headerRevision).Uint)
			continue
		case responseWatchID:
			r.id = int64(f.Uint)
			continue
		case responseCreated:
			r.created = f.Uint != 0
		case responseCanceled:
			r.canceled = f.Uint != 0
		case responseCompact:
			r.compact = int64(f.Uint)
		case responseFragment:
			r.fragment = f.Uint != 0
		case responseEvents:
			r.last = revisionOf(f.Bytes)
			if r.last == 0 && proto.Unmarshal(f.Bytes, &mvccpb.Event{}) != nil {
				return nil, errWire
			}
			r.first = cmp.Or(r.first, r.last)
			r.events++
		}
		r.tail = append(r.tail, f.Raw()...)
	}
	if f.Err() != nil {
		return nil, errWire
	}
	return r, nil
}

// revisionOf returns the revision of an encoded event, or 0 if the event has none or is malformed.
func revisionOf(event []byte) int64 {
	return int64(wire.Find(wire.Find(event, eventKV).Bytes, kvModRevision).Uint)
}

// staleToken reports whether the watch was rejected because its token is no longer valid: the token
// has expired, or the auth configuration has changed since it was issued.
func (r *response) staleToken() bool {
	reason := field(r.tail, responseReason)
	return strings.HasSuffix(reason, "etcdserver: invalid auth token") ||
		strings.HasSuffix(reason, "etcdserver: revision of auth store is old")
}

// exhausted reports whether the watch was rejected because of a limit on watchers.
func (r *response) exhausted() bool {
	return strings.HasPrefix(field(r.tail, responseReason), "rpc error: code = ResourceExhausted ")
}

// since returns the tail without the events before the given revision.
func (r *response) since(revision int64) (tail []byte) {
	for f := wire.Read(r.tail); f.Next(); {
		if f.Num != responseEvents || revisionOf(f.Bytes) >= revision {
			tail = append(tail, f.Raw()...)
		}
	}
	return tail
}

// without returns the tail without the given field.
func (r *response) without(unwanted wire.Number) (tail []byte) {
	for f := wire.Read(r.tail); f.Next(); {
		if f.Num != unwanted {
			tail = append(tail, f.Raw()...)
		}
	}
	return tail
}

// reply is an encoded watch response. Several clients may share one reply.
type reply struct {
	rpc.Message
	size int64 // in bytes
}

// newReply builds a watch response from a header, a watch ID and a tail. It does not copy the tail,
// which may be shared.
func newReply(header []byte, id int64, tail []byte) *reply {
	own := make([]byte, 0, len(header)+16)
	own = wire.AppendVarint(wire.AppendBytes(own, responseHeader, header), responseWatchID, uint64(id))
	data := mem.BufferSlice{mem.SliceBuffer(own)}
	if len(tail) > 0 {
		data = append(data, mem.SliceBuffer(tail))
	}
	return &reply{Message: rpc.Message{Data: data}, size: int64(data.Len())}
}

// flag returns a tail that sets the given boolean fields.
func flag(numbers ...wire.Number) []byte {
	var tail []byte
	for _, number := range numbers {
		tail = wire.AppendBool(tail, number, true)
	}
	return tail
}
