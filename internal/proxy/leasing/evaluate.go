package leasing

import (
	"bytes"
	"cmp"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/wire"
)

const (
	maxEvaluated   = 128     // limit on a transaction's comparisons plus operations; matches the members' limit
	evaluatedBytes = 1 << 20 // limit on a response's keys and values; a member serves larger ones within its memory budget
)

// Evaluate serves a read-only transaction locally if it compares and reads only owned keys. It
// returns nil if the transaction must be forwarded to a member.
func (l *Leasing) Evaluate(r *pb.TxnRequest) *pb.TxnResponse {
	if !l.readOnly(r) {
		return nil
	}
	resp := l.keys.evaluate(r)
	if resp == nil || l.o.Members.Older(resp.Header.GetRevision()) {
		return nil
	}
	l.o.Metrics.txns.Inc()
	return resp
}

// readOnly reports whether a transaction only reads single keys, and is one that every member would
// accept.
func (l *Leasing) readOnly(r *pb.TxnRequest) bool {
	steps := len(r.Compare) + len(r.Success) + len(r.Failure)
	if steps == 0 || steps > maxEvaluated || len(r.ProtoReflect().GetUnknown()) > 0 {
		return false
	}
	for _, c := range r.Compare {
		if len(c.Key) == 0 || len(c.RangeEnd) > 0 || len(c.ProtoReflect().GetUnknown()) > 0 {
			return false
		}
	}
	for _, branch := range [][]*pb.RequestOp{r.Success, r.Failure} {
		for _, op := range branch {
			if read := op.GetRequestRange(); read == nil || !l.leasable(read) {
				return false
			}
		}
	}
	return true
}

// evaluate executes a transaction against the owned keys. The result is a consistent snapshot,
// because no key can change while it is owned, and no key is released while the lock is held.
func (o *ownedKeys) evaluate(r *pb.TxnRequest) *pb.TxnResponse {
	o.mu.Lock()
	defer o.mu.Unlock()
	if !o.validity.holds(time.Now()) {
		return nil
	}
	resp := &pb.TxnResponse{Header: &pb.ResponseHeader{}, Succeeded: true}
	if proto.Unmarshal(o.head, resp.Header) != nil {
		return nil
	}
	for _, c := range r.Compare {
		e := o.knownLocked(c.Key)
		if e == nil {
			return nil
		}
		holds, ok := compare(c, e.kv)
		if !ok {
			return nil
		}
		resp.Succeeded = resp.Succeeded && holds
	}
	branch := r.Success
	if !resp.Succeeded {
		branch = r.Failure
	}
	size := 0
	for _, op := range branch {
		read := op.GetRequestRange()
		e := o.knownLocked(read.Key)
		if e == nil {
			return nil
		}
		size += len(e.encoded)
		if size > evaluatedBytes {
			return nil
		}
		found := &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: o.revision}}
		if e.kv != nil {
			found.Count = 1
		}
		if kv := requestedFields(e.kv, read); kv != nil {
			found.Kvs = []*mvccpb.KeyValue{kv} // kv is immutable, so it may be read after the lock is released
		}
		resp.Responses = append(resp.Responses, &pb.ResponseOp{
			Response: &pb.ResponseOp_ResponseRange{ResponseRange: found},
		})
	}
	return resp
}

// knownLocked returns the entry of an owned key if its current value is known, and nil otherwise.
func (o *ownedKeys) knownLocked(key []byte) *entry {
	e := o.all[string(key)]
	if e == nil || e.writes > 0 || !e.known {
		return nil
	}
	o.order.MoveToFront(e.place)
	return e
}

// compare evaluates a comparison against kv, which is nil if the key does not exist. ok is false
// for an unknown target or operator.
func compare(c *pb.Compare, kv *mvccpb.KeyValue) (holds, ok bool) {
	order := 0
	switch c.Target {
	case pb.Compare_VERSION:
		order = cmp.Compare(kv.GetVersion(), c.GetVersion())
	case pb.Compare_CREATE:
		order = cmp.Compare(kv.GetCreateRevision(), c.GetCreateRevision())
	case pb.Compare_MOD:
		order = cmp.Compare(kv.GetModRevision(), c.GetModRevision())
	case pb.Compare_LEASE:
		order = cmp.Compare(kv.GetLease(), c.GetLease())
	case pb.Compare_VALUE:
		if kv == nil {
			return false, true // a value comparison on a missing key always fails
		}
		order = bytes.Compare(kv.Value, c.GetValue())
	default:
		return false, false
	}
	switch c.Result {
	case pb.Compare_EQUAL:
		return order == 0, true
	case pb.Compare_NOT_EQUAL:
		return order != 0, true
	case pb.Compare_GREATER:
		return order > 0, true
	case pb.Compare_LESS:
		return order < 0, true
	}
	return false, false
}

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
