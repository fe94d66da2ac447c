package api

import (
	"bytes"
	"cmp"
	"slices"
	"sort"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// The functions in this file validate requests. They check in the same order as etcd, so that
// clients get the same error.

func checkRange(r *pb.RangeRequest) error {
	if len(r.Key) == 0 {
		return errEmptyKey
	}
	if r.SortOrder < pb.RangeRequest_NONE || r.SortOrder > pb.RangeRequest_DESCEND ||
		r.SortTarget < pb.RangeRequest_KEY || r.SortTarget > pb.RangeRequest_VALUE {
		return errSortOption
	}
	return nil
}

func checkRangeStream(r *pb.RangeRequest) error {
	if err := checkRange(r); err != nil {
		return err
	}
	plain := r.SortOrder == pb.RangeRequest_NONE ||
		r.SortTarget == pb.RangeRequest_KEY && r.SortOrder == pb.RangeRequest_ASCEND
	if !plain {
		return errStreamSort
	}
	if r.MinModRevision != 0 || r.MaxModRevision != 0 || r.MinCreateRevision != 0 || r.MaxCreateRevision != 0 {
		return errStreamFilter
	}
	return nil
}

func checkPut(r *pb.PutRequest) error {
	switch {
	case len(r.Key) == 0:
		return errEmptyKey
	case r.IgnoreValue && len(r.Value) != 0:
		return errValueGiven
	case r.IgnoreLease && r.Lease != 0:
		return errLeaseGiven
	}
	return nil
}

func checkDelete(r *pb.DeleteRangeRequest) error {
	if len(r.Key) == 0 {
		return errEmptyKey
	}
	return nil
}

// checkTxn validates a transaction. Each list may contain at most limit operations, and a nested
// transaction is limited to what its parents leave unused.
func checkTxn(r *pb.TxnRequest, limit int) error {
	if err := checkOps(r, limit); err != nil {
		return err
	}
	// Check for overlaps last, when the number of operations is known to be small.
	for _, ops := range [...][]*pb.RequestOp{r.Success, r.Failure} {
		if len(ops) < 2 && !hasNestedTxn(ops) || !hasPut(ops) {
			continue
		}
		if _, _, err := checkOverlap(ops); err != nil {
			return err
		}
	}
	return nil
}

func checkOps(r *pb.TxnRequest, limit int) error {
	n := max(len(r.Compare), len(r.Success), len(r.Failure))
	if n > limit {
		return errTooManyOps
	}
	for _, c := range r.Compare {
		if len(c.Key) == 0 {
			return errEmptyKey
		}
	}
	for _, ops := range [...][]*pb.RequestOp{r.Success, r.Failure} {
		for _, op := range ops {
			if err := checkOp(op, limit-n); err != nil {
				return err
			}
		}
	}
	return nil
}

func checkOp(op *pb.RequestOp, limit int) error {
	switch o := op.GetRequest().(type) {
	case *pb.RequestOp_RequestRange:
		return checkRange(o.RequestRange)
	case *pb.RequestOp_RequestPut:
		return checkPut(o.RequestPut)
	case *pb.RequestOp_RequestDeleteRange:
		return checkDelete(o.RequestDeleteRange)
	case *pb.RequestOp_RequestTxn:
		return checkOps(o.RequestTxn, limit)
	default:
		return errNoOperation
	}
}

func hasNestedTxn(ops []*pb.RequestOp) bool {
	return slices.ContainsFunc(ops, func(op *pb.RequestOp) bool { return op.GetRequestTxn() != nil })
}

func hasPut(ops []*pb.RequestOp) bool {
	return slices.ContainsFunc(ops, func(op *pb.RequestOp) bool {
		t := op.GetRequestTxn()
		return op.GetRequestPut() != nil || t != nil && (hasPut(t.Success) || hasPut(t.Failure))
	})
}

// checkOverlap rejects a list of operations that puts a key twice, or that both puts and deletes a
// key. Both branches of a nested transaction count, although only one can run. It returns the keys
// that the list puts and deletes.
func checkOverlap(ops []*pb.RequestOp) (puts map[string]struct{}, deleted intervals, err error) {
	puts = map[string]struct{}{}
	for _, op := range ops {
		if d := op.GetRequestDeleteRange(); d != nil {
			deleted = append(deleted, intervalOf(d))
		}
	}
	deleted = deleted.merged()
	for _, op := range ops {
		if t := op.GetRequestTxn(); t != nil {
			if deleted, err = checkNested(t, puts, deleted); err != nil {
				return nil, nil, err
			}
		}
	}
	for _, op := range ops {
		p := op.GetRequestPut()
		if p == nil {
			continue
		}
		if _, twice := puts[string(p.Key)]; twice || deleted.contains(p.Key) {
			return nil, nil, errDuplicateKey
		}
		puts[string(p.Key)] = struct{}{}
	}
	return puts, deleted, nil
}

// checkNested checks a nested transaction for overlaps. It adds the keys that the transaction puts
// to the given set. It returns the given deleted ranges, merged with the ranges that the
// transaction deletes.
func checkNested(t *pb.TxnRequest, puts map[string]struct{}, deleted intervals) (intervals, error) {
	then, thenDeleted, err := checkOverlap(t.Success)
	if err != nil {
		return nil, err
	}
	otherwise, otherwiseDeleted, err := checkOverlap(t.Failure)
	if err != nil {
		return nil, err
	}
	for key := range then {
		if _, twice := puts[key]; twice || deleted.contains([]byte(key)) {
			return nil, errDuplicateKey
		}
	}
	for key := range otherwise {
		if _, twice := puts[key]; twice || deleted.contains([]byte(key)) {
			return nil, errDuplicateKey
		}
	}
	for _, branch := range [...]map[string]struct{}{then, otherwise} {
		for key := range branch {
			puts[key] = struct{}{}
		}
	}
	return slices.Concat(deleted, thenDeleted, otherwiseDeleted).merged(), nil
}

// intervals is a set of key ranges. After merging, they are disjoint and sorted.
type intervals []interval

// interval is the range of keys from <= key < to.
type interval struct{ from, to []byte }

// intervalOf returns the keys that a deletion covers. As in etcd, an open-ended deletion counts as
// empty, so a transaction may also put a key that such a deletion covers.
func intervalOf(d *pb.DeleteRangeRequest) interval {
	if len(d.RangeEnd) == 0 {
		return interval{d.Key, append(slices.Clip(d.Key), 0)}
	}
	return interval{d.Key, d.RangeEnd}
}

func (ivs intervals) merged() intervals {
	ivs = slices.DeleteFunc(ivs, func(i interval) bool { return bytes.Compare(i.from, i.to) >= 0 })
	slices.SortFunc(ivs, func(a, b interval) int { return cmp.Or(bytes.Compare(a.from, b.from), bytes.Compare(a.to, b.to)) })
	out := ivs[:0]
	for _, i := range ivs {
		if n := len(out); n > 0 && bytes.Compare(i.from, out[n-1].to) <= 0 {
			if bytes.Compare(i.to, out[n-1].to) > 0 {
				out[n-1].to = i.to
			}
			continue
		}
		out = append(out, i)
	}
	return out
}

func (ivs intervals) contains(key []byte) bool {
	i := sort.Search(len(ivs), func(i int) bool { return bytes.Compare(key, ivs[i].to) < 0 })
	return i < len(ivs) && bytes.Compare(ivs[i].from, key) <= 0
}

// isReadOnlyTxn reports whether a transaction is read-only, and so needs no Raft log entry, and whether
// it needs a read barrier. A transaction that contains only comparisons needs a barrier, because
// clients use it to check whether they still hold a lock.
func isReadOnlyTxn(r *pb.TxnRequest) (only, barrier bool) {
	barrier = len(r.Success)+len(r.Failure) == 0
	for _, ops := range [...][]*pb.RequestOp{r.Success, r.Failure} {
		for _, op := range ops {
			read := op.GetRequestRange()
			if read == nil {
				return false, false
			}
			barrier = barrier || !read.Serializable
		}
	}
	return true, barrier
}
