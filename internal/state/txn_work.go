package state

import (
	"bytes"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state/mvcc"
)

// The estimated work for the parts of a transaction. The unit is the time it takes to visit one
// key.
const (
	opWork           = 16  // any compare or operation
	spanWork         = 64  // extra if it names a range, which requires a tree search
	valueWork        = 32  // extra for each value that the applier reads, possibly from disk
	bytesPerWorkUnit = 128 // bytes of such values that count as one unit
)

// EstimateWork estimates the work of a transaction, in key visits. To bound its own cost, it stops
// as soon as the estimate exceeds limit.
//
// Compares, ranges and deletions each get one pass over the index for free, because a plain Range
// or DeleteRange can cost as much. A transaction that has only single-key operations and no nested
// transactions counts as 0, because its number of operations is bounded.
//
// visited is the number of keys that the compares and deletions visit, including the free ones. The
// applier cannot defer those visits to the caller.
func (v *View) EstimateWork(r *pb.TxnRequest, limit int64) (work, visited int64) {
	if isFlat(r) {
		return 0, 0
	}
	s := workEstimator{keys: v.Keys, limit: limit, freeCompares: int64(v.Keys.IndexedKeys())}
	if countPuts(r) > spanWork { // with fewer puts, spanWork already covers the cost of visiting them
		s.puts = appendPuts(nil, r)
		slices.SortFunc(s.puts, bytes.Compare)
	}
	p := s.txn(r)
	pass := int64(v.Keys.IndexedKeys() + len(s.puts))
	return s.work + max(p.read-pass, 0) + max(p.deleted-pass, 0), s.compared + p.deleted
}

// isFlat reports whether a transaction has neither ranges of keys nor nested transactions.
func isFlat(r *pb.TxnRequest) bool {
	for _, c := range r.Compare {
		if len(c.RangeEnd) > 0 {
			return false
		}
	}
	for _, ops := range [...][]*pb.RequestOp{r.Success, r.Failure} {
		for _, op := range ops {
			hasRange := len(op.GetRequestRange().GetRangeEnd()) > 0 || len(op.GetRequestDeleteRange().GetRangeEnd()) > 0
			if op.GetRequestTxn() != nil || hasRange {
				return false
			}
		}
	}
	return true
}

// eachPut calls visit for the puts of all branches and levels.
func eachPut(r *pb.TxnRequest, visit func(*pb.PutRequest)) {
	for _, ops := range [...][]*pb.RequestOp{r.Success, r.Failure} {
		for _, op := range ops {
			if put := op.GetRequestPut(); put != nil {
				visit(put)
			} else if nested := op.GetRequestTxn(); nested != nil {
				eachPut(nested, visit)
			}
		}
	}
}

func countPuts(r *pb.TxnRequest) (n int) {
	eachPut(r, func(*pb.PutRequest) { n++ })
	return n
}

func appendPuts(keys [][]byte, r *pb.TxnRequest) [][]byte {
	eachPut(r, func(put *pb.PutRequest) { keys = append(keys, put.Key) })
	return keys
}

// workEstimator estimates the work of one transaction.
type workEstimator struct {
	keys  *mvcc.View
	puts  [][]byte // sorted; the transaction's ranges and deletions visit these keys, too
	limit int64
	work  int64 // total of all branches, excluding the visits of ranges and deletions

	compared     int64 // keys that compares visit, in all branches
	freeCompares int64 // visits that remain in the compares' free pass
}

// visits counts the keys that ranges and deletions visit. Each count is the maximum over the two
// branches.
type visits struct{ read, deleted int64 }

func (e *workEstimator) txn(r *pb.TxnRequest) visits {
	for _, c := range r.Compare {
		if e.work > e.limit {
			break
		}
		e.compare(c)
	}
	then := e.ops(r.Success)
	otherwise := e.ops(r.Failure)
	return visits{max(then.read, otherwise.read), max(then.deleted, otherwise.deleted)}
}

func (e *workEstimator) compare(c *pb.Compare) {
	span := mvcc.Span{Key: c.Key, End: c.RangeEnd}
	keys := int64(1)
	if !span.Single() {
		visited := int64(e.keys.Count(span))
		free := min(visited, e.freeCompares)
		e.freeCompares -= free
		e.compared += visited
		e.work += spanWork + visited - free
		keys = int64(e.keys.CountLive(span))
	}
	e.work += opWork
	if c.Target == pb.Compare_VALUE {
		e.values(span, keys)
	}
}

// values adds the work of reading the values of a span that has the given number of keys.
func (e *workEstimator) values(span mvcc.Span, keys int64) {
	e.work += keys * valueWork
	if e.work <= e.limit {
		e.work += e.keys.NewestBytes(span) / bytesPerWorkUnit
	}
}

func (e *workEstimator) ops(ops []*pb.RequestOp) (sum visits) {
	for _, op := range ops {
		if e.work > e.limit {
			break
		}
		e.work += opWork
		switch o := op.Request.(type) {
		case *pb.RequestOp_RequestRange:
			keys := e.span(mvcc.Span{Key: o.RequestRange.GetKey(), End: o.RequestRange.GetRangeEnd()})
			if !countsFromSums(o.RequestRange) {
				sum.read += keys
			}
		case *pb.RequestOp_RequestDeleteRange:
			sum.deleted += e.span(mvcc.Span{Key: o.RequestDeleteRange.GetKey(), End: o.RequestDeleteRange.GetRangeEnd()})
		case *pb.RequestOp_RequestPut:
			if readsPrevious(o.RequestPut) {
				e.values(mvcc.Span{Key: o.RequestPut.Key}, 1)
			}
		case *pb.RequestOp_RequestTxn:
			nested := e.txn(o.RequestTxn)
			sum.read += nested.read
			sum.deleted += nested.deleted
		}
	}
	return sum
}

// countsFromSums reports whether a range can be served from the counts in the index nodes, without
// visiting its keys.
func countsFromSums(r *pb.RangeRequest) bool { return r.GetCountOnly() && r.GetRevision() == 0 }

// span adds the work of searching for a span, and returns the number of keys that an operation on
// it visits.
func (e *workEstimator) span(span mvcc.Span) int64 {
	if span.Single() {
		return 0
	}
	e.work += spanWork
	from, _ := slices.BinarySearchFunc(e.puts, span.Key, bytes.Compare)
	to := len(e.puts)
	if !span.Open() {
		to, _ = slices.BinarySearchFunc(e.puts, span.End, bytes.Compare)
	}
	return int64(e.keys.Count(span) + max(to-from, 0))
}
