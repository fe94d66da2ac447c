package leasing

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/wire"
)

// requestedFields returns the parts of kv that a Range requests, or nil if it requests none.
func requestedFields(kv *mvccpb.KeyValue, r *pb.RangeRequest) *mvccpb.KeyValue {
	switch {
	case kv == nil || r.CountOnly:
		return nil
	case r.KeysOnly:
		kv = proto.Clone(kv).(*mvccpb.KeyValue)
		kv.Value = nil
	}
	return kv
}

// rangeResponse encodes a Range response with at most one key. It omits the header if head is nil.
func rangeResponse(head []byte, kv *mvccpb.KeyValue, exists bool) []byte {
	var resp []byte
	if head != nil {
		resp = wire.AppendBytes(resp, responseHeader, head)
	}
	if kv != nil {
		data, err := proto.Marshal(kv)
		if err != nil {
			panic(err) // kv was decoded from protobuf, so it can be encoded
		}
		resp = wire.AppendBytes(resp, rangeKVs, data)
	}
	return wire.AppendBool(resp, rangeCount, exists) // Count is 1 if the key exists; protobuf encodes true as 1
}

// The protobuf field numbers of RangeResponse and ResponseHeader.
const (
	responseHeader wire.Number = 1
	rangeKVs       wire.Number = 2
	rangeCount     wire.Number = 4
	headerRevision wire.Number = 3
)
