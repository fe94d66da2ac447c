package leasing

import (
	"context"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"kvd/internal/proxy/keyrange"
	"kvd/internal/transport/rpc"
)

const (
	// ownerTimeout is how long a write waits for other owners to release its keys. It exceeds the
	// one minute after which a failed etcd leasing client loses its keys.
	ownerTimeout = 75 * time.Second
	retryPause   = 5 * time.Millisecond
	recheckPause = time.Second // time between checks for a released key if no event arrives
	maxWaiting   = 1024        // limit on writes that wait concurrently
	maxGuards    = 32          // limit on individually guarded ranges; members allow 128 compares per transaction
	maxBlockers  = 64          // limit on the ownership keys that a failed guard returns
	revokeValue  = "REVOKE"    // the value that asks an owner to release a key
)

var (
	errWaiting = status.Error(codes.ResourceExhausted,
		"kvd proxy: too many writes are waiting for keys that other proxies or clients own")
	errNotReleased = status.Error(codes.Unavailable,
		"kvd proxy: the key is owned by another proxy or client, which has not released it; nothing was written")
)

// pendingWrite is a write in flight.
type pendingWrite struct {
	keys    *ownedKeys
	entries []*entry // the owned keys that it writes
	guards  []guard
}

// guard is a condition that allows a write only if no ownership key in a range was created after a
// given revision.
type guard struct {
	keys    keyrange.Range // a range of ownership keys
	created int64          // the create revision of this proxy's ownership key, or 0 if it has none
}

// beginWrite marks the values of the owned keys that a write affects as unknown, and computes the
// write's guards. It releases the owned keys that a multi-key range covers.
func (o *ownedKeys) beginWrite(prefix string, ranges []keyrange.Range) *pendingWrite {
	w := &pendingWrite{keys: o}
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, s := range ranges {
		if s.End != "" {
			for _, e := range o.all {
				if s.Contains(e.key) || s.Contains(prefix+e.key) {
					o.releaseLocked(e)
				}
			}
			w.guards = append(w.guards, rangeGuards(prefix, s)...)
			continue
		}
		g := guard{keys: keyrange.Range{Key: prefix + s.Key}}
		if e := o.all[s.Key]; e != nil {
			e.writes++
			e.changes++
			e.known = false
			w.entries = append(w.entries, e)
			g.created = e.created
		}
		w.guards = append(w.guards, g)
	}
	return w
}

// rangeGuards returns a guard for the ownership keys of the keys in r. If r itself contains
// ownership keys, it returns a guard for those too.
func rangeGuards(prefix string, r keyrange.Range) []guard {
	end := keyrange.Prefix(prefix).End
	g := guard{keys: keyrange.Range{Key: prefix + r.Key, End: prefix + r.End}}
	if r.End == "\x00" {
		g.keys.End = end
	}
	guards := []guard{g}
	if low := max(r.Key, prefix); r.End == "\x00" || low < r.End {
		if r.End != "\x00" && (end == "\x00" || r.End < end) {
			end = r.End
		}
		if low < end || end == "\x00" {
			guards = append(guards, guard{keys: keyrange.Range{Key: low, End: end}})
		}
	}
	return guards
}

// end finishes the write. If the outcome is unknown, it releases the written keys. The write might
// still be applied later, but not after the keys have been acquired again: that creates new
// ownership keys, which fail the write's guards.
func (w *pendingWrite) end(err error) {
	w.keys.mu.Lock()
	defer w.keys.mu.Unlock()
	for _, e := range w.entries {
		e.writes--
		if mayHaveCommitted(err) && w.keys.all[e.key] == e {
			w.keys.releaseLocked(e)
		}
	}
}

// mayHaveCommitted reports whether a write that failed with err may have been applied, or may still
// be.
func mayHaveCommitted(err error) bool {
	switch status.Code(err) {
	case codes.OK, codes.InvalidArgument, codes.NotFound, codes.AlreadyExists, codes.FailedPrecondition, codes.OutOfRange,
		codes.PermissionDenied, codes.Unauthenticated, codes.ResourceExhausted, codes.Unimplemented:
		return false
	}
	return true
}

// narrow returns the ranges that need guards. It removes duplicates, and also single ownership
// keys, whose writers follow the protocol themselves. If more than maxGuards ranges remain, it
// merges them into one.
func narrow(prefix string, all []keyrange.Range) []keyrange.Range {
	var ranges []keyrange.Range
	seen := map[keyrange.Range]bool{}
	low, high := "", ""
	for _, s := range all {
		if seen[s] || s.End == "" && strings.HasPrefix(s.Key, prefix) {
			continue
		}
		if len(seen) == 0 {
			low, high = s.Key, s.Key
		}
		seen[s] = true
		low = min(low, s.Key)
		high = max(high, s.Key, s.End)
		ranges = append(ranges, s)
	}
	if len(ranges) <= maxGuards {
		return ranges
	}
	for s := range seen {
		if s.End == "\x00" {
			return []keyrange.Range{{Key: low, End: "\x00"}}
		}
	}
	return []keyrange.Range{{Key: low, End: high + "\x00"}}
}

// write executes an operation on a member once no other client owns the keys that it writes.
func (l *Leasing) write(ctx context.Context, op *pb.RequestOp, ranges []keyrange.Range) (*pb.TxnResponse, error) {
	deadline := time.Now().Add(ownerTimeout)
	for try := 1; ; try++ {
		w := l.keys.beginWrite(l.o.Prefix, ranges)
		var r pb.TxnResponse
		err := l.o.Members.Invoke(ctx, rpc.Txn, w.txn(op), &r)
		w.end(err)
		if err != nil {
			return nil, err
		}
		l.noteHeader(r.Header)
		if r.Succeeded {
			return &r, nil
		}
		if err := l.waitForOwners(ctx, try, deadline, r.Responses); err != nil {
			return nil, err
		}
	}
}

// unconditional returns the operations of a transaction that has no conditions, and nil for
// anything else. The caller can put those operations directly into its own transaction instead of
// nesting the original. That matters because members allow fewer operations in a nested
// transaction.
func unconditional(op *pb.RequestOp) []*pb.RequestOp {
	if t := op.GetRequestTxn(); len(t.GetCompare())+len(t.GetFailure()) == 0 {
		return t.GetSuccess()
	}
	return nil
}

// txn wraps the operation in a transaction with the write's guards. If a guard fails, the
// transaction returns the conflicting ownership keys.
func (w *pendingWrite) txn(op *pb.RequestOp) *pb.TxnRequest {
	r := &pb.TxnRequest{Success: unconditional(op)}
	if len(r.Success) == 0 {
		r.Success = []*pb.RequestOp{op}
	}
	for _, g := range w.guards {
		r.Compare = append(r.Compare, &pb.Compare{
			Key: []byte(g.keys.Key), RangeEnd: []byte(g.keys.End), Target: pb.Compare_CREATE, Result: pb.Compare_LESS,
			TargetUnion: &pb.Compare_CreateRevision{CreateRevision: g.created + 1},
		})
		r.Failure = append(r.Failure, rangeOp(&pb.RangeRequest{
			Key: []byte(g.keys.Key), RangeEnd: []byte(g.keys.End), MinCreateRevision: g.created + 1, Limit: maxBlockers,
		}))
	}
	return r
}

func rangeOp(r *pb.RangeRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: r}}
}

// waitForOwners asks the owners of the conflicting keys to release them, and waits for a limited
// time.
func (l *Leasing) waitForOwners(ctx context.Context, try int, deadline time.Time, found []*pb.ResponseOp) error {
	select {
	case l.waiting <- struct{}{}:
		defer func() { <-l.waiting }()
	default:
		return errWaiting
	}
	var waits []*waiter
	defer func() {
		for _, w := range waits {
			l.revocations.remove(w)
		}
	}()
	for _, one := range found {
		for _, kv := range one.GetResponseRange().GetKvs() {
			wait, err := l.revoke(ctx, kv)
			if err != nil {
				return err
			}
			if wait != nil {
				waits = append(waits, wait)
			}
		}
	}
	pause := recheckPause
	if len(waits) == 0 { // the keys should be free now
		pause = min(time.Duration(try-1)*retryPause, recheckPause)
	}
	again := time.NewTimer(pause)
	defer again.Stop()
	for len(waits) > 0 || pause > 0 {
		var over chan struct{}
		if len(waits) > 0 {
			over = waits[0].gone
		}
		select {
		case <-over:
			l.revocations.remove(waits[0])
			waits = waits[1:]
			pause = 0
			continue
		case <-again.C:
		case <-ctx.Done():
			return status.FromContextError(ctx.Err()).Err()
		}
		break
	}
	if time.Now().After(deadline) {
		return errNotReleased
	}
	return nil
}

// revoke asks the owner of an ownership key to release it. If the owner is another process, it
// returns a waiter for the deletion.
func (l *Leasing) revoke(ctx context.Context, kv *mvccpb.KeyValue) (*waiter, error) {
	key := strings.TrimPrefix(string(kv.Key), l.o.Prefix)
	if l.keys.isOurLease(kv.Lease) {
		if l.keys.owns(key, kv.CreateRevision) {
			return nil, nil // this proxy acquired the key after the write started
		}
		l.keys.disown(key, kv.CreateRevision)
		return nil, l.o.Members.Invoke(ctx, rpc.Txn, ifCreatedAt(kv.Key, kv.CreateRevision, deleteOp(kv.Key)), &pb.TxnResponse{})
	}
	wait := l.revocations.add(string(kv.Key))
	if string(kv.Value) == revokeValue {
		return wait, nil // another writer has already requested the release
	}
	put := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{
		Key: kv.Key, Value: []byte(revokeValue), IgnoreLease: true,
	}}}
	var r pb.TxnResponse
	if err := l.o.Members.Invoke(ctx, rpc.Txn, ifCreatedAt(kv.Key, kv.CreateRevision, put), &r); err != nil {
		l.revocations.remove(wait)
		return nil, err
	}
	l.noteHeader(r.Header)
	if !r.Succeeded { // the ownership key has already been deleted
		l.revocations.remove(wait)
		return nil, nil
	}
	return wait, nil
}

// ifCreatedAt returns a transaction that executes an operation only if key still has the given create
// revision.
func ifCreatedAt(key []byte, created int64, do *pb.RequestOp) *pb.TxnRequest {
	return &pb.TxnRequest{
		Compare: []*pb.Compare{{
			Key:         key,
			Target:      pb.Compare_CREATE,
			Result:      pb.Compare_EQUAL,
			TargetUnion: &pb.Compare_CreateRevision{CreateRevision: created},
		}},
		Success: []*pb.RequestOp{do},
	}
}

func deleteOp(key []byte) *pb.RequestOp {
	return &pb.RequestOp{
		Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: key}},
	}
}

// outcome extracts the response to the original operation from the wrapping transaction.
func outcome(done *pb.TxnResponse) (proto.Message, error) {
	if len(done.Responses) == 1 {
		switch r := done.Responses[0].Response.(type) {
		case *pb.ResponseOp_ResponsePut:
			r.ResponsePut.Header = done.Header
			return r.ResponsePut, nil
		case *pb.ResponseOp_ResponseDeleteRange:
			r.ResponseDeleteRange.Header = done.Header
			return r.ResponseDeleteRange, nil
		case *pb.ResponseOp_ResponseTxn:
			r.ResponseTxn.Header = done.Header
			return r.ResponseTxn, nil
		}
	}
	return nil, status.Error(codes.Internal, "kvd proxy: malformed transaction response from a member")
}
