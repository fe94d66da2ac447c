package state

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/wire"
)

// txnMessages bundles a TxnRequest with the messages that a typical transaction contains: a
// compare, a put, and a range for the failure branch. Decoding them then takes one allocation
// instead of eleven.
type txnMessages struct {
	request pb.TxnRequest
	compare pb.Compare
	put     putOp
	get     rangeOp

	compares         [1]*pb.Compare
	success, failure [1]*pb.RequestOp
}

type putOp struct {
	op      pb.RequestOp
	kind    pb.RequestOp_RequestPut
	request pb.PutRequest
}

type rangeOp struct {
	op      pb.RequestOp
	kind    pb.RequestOp_RequestRange
	request pb.RangeRequest
}

// appendFirst is like append, but stores the first element of a nil list in backing.
func appendFirst[T any](list []T, backing *[1]T, item T) []T {
	if list == nil {
		list = backing[:0]
	}
	return append(list, item)
}

// DecodeTxn decodes a TxnRequest. The result aliases b.
func DecodeTxn(b []byte) (*pb.TxnRequest, error) {
	m := &txnMessages{}
	if eachField(b, m.field) {
		return &m.request, nil
	}
	r := &pb.TxnRequest{}
	return r, proto.Unmarshal(b, r)
}

// field decodes one field of the TxnRequest. It returns false if the fast path cannot handle the
// field.
func (m *txnMessages) field(f wire.Field) bool {
	if f.Type == wire.Varint {
		return false
	}
	r := &m.request
	switch f.Num {
	case 1:
		c := &m.compare
		if len(r.Compare) > 0 {
			c = &pb.Compare{}
		}
		r.Compare = appendFirst(r.Compare, &m.compares, c)
		return eachField(f.Bytes, func(f wire.Field) bool { return compareField(c, f) })
	case 2:
		op := m.requestOp(f.Bytes)
		r.Success = appendFirst(r.Success, &m.success, op)
		return op != nil
	case 3:
		op := m.requestOp(f.Bytes)
		r.Failure = appendFirst(r.Failure, &m.failure, op)
		return op != nil
	}
	return false
}

func compareField(c *pb.Compare, f wire.Field) bool {
	switch {
	case f.IsVarint(1):
		c.Result = pb.Compare_CompareResult(f.Uint)
	case f.IsVarint(2):
		c.Target = pb.Compare_CompareTarget(f.Uint)
	case f.IsBytes(3):
		c.Key = f.Bytes
	case f.IsVarint(4):
		c.TargetUnion = &pb.Compare_Version{Version: int64(f.Uint)}
	case f.IsVarint(5):
		c.TargetUnion = &pb.Compare_CreateRevision{CreateRevision: int64(f.Uint)}
	case f.IsVarint(6):
		c.TargetUnion = &pb.Compare_ModRevision{ModRevision: int64(f.Uint)}
	case f.IsBytes(7):
		c.TargetUnion = &pb.Compare_Value{Value: f.Bytes}
	case f.IsVarint(8):
		c.TargetUnion = &pb.Compare_Lease{Lease: int64(f.Uint)}
	case f.IsBytes(64):
		c.RangeEnd = f.Bytes
	default:
		return false
	}
	return true
}

// requestOp decodes a RequestOp that contains at most one request. It returns nil if the fast path
// cannot handle the message.
func (m *txnMessages) requestOp(b []byte) *pb.RequestOp {
	var op *pb.RequestOp
	ok := eachField(b, func(f wire.Field) bool {
		if f.Type == wire.Varint || op != nil { // package proto would merge a second request
			return false
		}
		switch f.Num {
		case 1:
			get := &m.get
			if get.op.Request != nil {
				get = &rangeOp{}
			}
			op = &get.op
			op.Request = &get.kind
			get.kind.RequestRange = &get.request
			return eachField(f.Bytes, func(f wire.Field) bool { return rangeFields(&get.request, f) })
		case 2:
			put := &m.put
			if put.op.Request != nil {
				put = &putOp{}
			}
			op = &put.op
			op.Request = &put.kind
			put.kind.RequestPut = &put.request
			return eachField(f.Bytes, func(f wire.Field) bool { return putFields(&put.request, f) })
		case 3:
			r := &pb.DeleteRangeRequest{}
			op = &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: r}}
			return eachField(f.Bytes, func(f wire.Field) bool { return deleteFields(r, f) })
		}
		return false // nested transactions are rare: package proto decodes them
	})
	switch {
	case !ok:
		return nil
	case op == nil:
		return &pb.RequestOp{}
	}
	return op
}
