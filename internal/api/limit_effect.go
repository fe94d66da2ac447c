package api

import (
	"bytes"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/api/usage"
	"kvd/internal/state"
	"kvd/internal/state/mvcc"
)

// effect computes how much one command changes the number of keys or bytes under a prefix. When in
// doubt, it overestimates growth.
type effect struct {
	keys   *mvcc.View
	kind   usage.Kind
	prefix mvcc.Span
	err    error // the first read error

	touched []mvcc.Span // ranges that the preceding operations may have modified
	visits  int         // remaining number of keys that may be scanned to size deletions
}

// maxTouched is how many operations of a transaction are tracked. Space that later operations free
// is not subtracted from the transaction's growth. The bound is needed because each operation is
// compared with all preceding ones.
const maxTouched = 1024

// gross returns the growth caused by a command's puts, without credit for anything that the command
// removes.
func (e *effect) gross(req *state.Request) int64 {
	return sumOverPuts(req, func(r *pb.PutRequest) int64 { return max(e.ofPut(r, false), 0) })
}

// net returns a command's growth minus what it removes. For a transaction it uses the branch that
// grows more.
func (e *effect) net(req *state.Request) int64 {
	if req.Put != nil {
		return e.ofPut(req.Put, false)
	}
	e.touched = nil
	e.visits = 2 * e.keys.Count(e.prefix) // Each branch may delete the whole prefix.
	return e.ofTxn(req.Txn)
}

func (e *effect) ofTxn(txn *pb.TxnRequest) int64 {
	before := len(e.touched)
	success := e.ofOps(txn.GetSuccess())
	bySuccess := slices.Clone(e.touched[before:])
	e.touched = e.touched[:before]
	failure := e.ofOps(txn.GetFailure())
	e.touched = append(e.touched, bySuccess...)
	return max(success, failure)
}

func (e *effect) ofOps(ops []*pb.RequestOp) (sum int64) {
	for _, op := range ops {
		switch put, del := op.GetRequestPut(), op.GetRequestDeleteRange(); {
		case put != nil:
			sum += e.ofPut(put, !e.touch(mvcc.Span{Key: put.Key}))
		case del != nil:
			sum -= e.freedBy(mvcc.Span{Key: del.Key, End: del.RangeEnd})
		case op.GetRequestTxn() != nil:
			sum += e.ofTxn(op.GetRequestTxn())
		}
	}
	return sum
}

// touch records that an operation modifies a span. It reports whether no earlier operation has
// modified the span, in which case the view still shows its contents.
func (e *effect) touch(span mvcc.Span) (untouched bool) {
	if len(e.touched) >= maxTouched {
		return false
	}
	untouched = !slices.ContainsFunc(e.touched, func(other mvcc.Span) bool { return span.Contains(other.Key) || other.Contains(span.Key) })
	e.touched = append(e.touched, span)
	return untouched
}

// ofPut returns the growth caused by a put, which is negative if the put shrinks a value. If asNew
// is set, the key is assumed not to exist.
func (e *effect) ofPut(r *pb.PutRequest, asNew bool) int64 {
	key := mvcc.Span{Key: r.Key}
	if r.IgnoreValue || !e.prefix.Contains(r.Key) {
		return 0
	}
	if asNew || e.keys.CountLive(key) == 0 {
		if e.kind == usage.Keys {
			return 1
		}
		rev := e.keys.Revision() + 1
		return int64(proto.Size(&mvccpb.KeyValue{
			Key:            r.Key,
			Value:          r.Value,
			CreateRevision: rev,
			ModRevision:    rev,
			Version:        1,
			Lease:          r.Lease,
		}))
	}
	if e.kind == usage.Keys {
		return 0
	}
	found, err := e.keys.Range(mvcc.Query{Span: key})
	if e.fail(err) || len(found.KVs) == 0 {
		return 0
	}
	old, err := mvcc.Parse(found.KVs[0])
	e.fail(err)
	return int64(len(r.Value) - len(old.Value))
}

// freedBy returns how much the deletion of a span frees.
func (e *effect) freedBy(span mvcc.Span) (freed int64) {
	span, ok := intersect(span, e.prefix)
	if !ok || !e.touch(span) {
		return 0
	}
	if e.kind == usage.Keys {
		return int64(e.keys.CountLive(span))
	}
	e.visits -= e.keys.Count(span)
	if e.visits < 0 {
		return 0
	}
	freed, err := sumSizes(e.keys, span)
	e.fail(err)
	return freed
}

func (e *effect) fail(err error) (failed bool) {
	if e.err == nil {
		e.err = err
	}
	return err != nil
}

// intersect returns the intersection of two spans and reports whether it is non-empty.
func intersect(span, within mvcc.Span) (mvcc.Span, bool) {
	if span.Single() {
		return span, within.Contains(span.Key)
	}
	if bytes.Compare(span.Key, within.Key) < 0 {
		span.Key = within.Key
	}
	if span.Open() || !within.Open() && bytes.Compare(span.End, within.End) > 0 {
		span.End = within.End
	}
	return span, !span.Empty()
}

func sumSizes(keys *mvcc.View, span mvcc.Span) (sum int64, err error) {
	err = keys.Sizes(span, func(_ string, bytes int) bool {
		sum += int64(bytes)
		return true
	})
	return sum, err
}
