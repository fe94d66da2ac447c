package state

import (
	"bytes"
	"errors"
	"slices"
	"sort"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state/mvcc"
)

// ResponseBytes estimates the memory used by the KeyValues that a request would return if it ran on
// the view. For a transaction, it uses the larger branch. It reports the keys that it visits to m,
// but builds no result.
func (v *View) ResponseBytes(r *Request, m mvcc.Meter) (int64, error) {
	s := responseSizer{view: v.Keys, meter: m, root: r.Txn}
	var size int64
	switch {
	case r.Range != nil:
		size = s.query(toQuery(r.Range))
	case r.Put != nil:
		size = s.put(r.Put)
	case r.DeleteRange != nil:
		size = s.delete(r.DeleteRange)
	case r.Txn != nil:
		size = s.txn(r.Txn)
	}
	return size, s.err
}

// responseSizer is the state of ResponseBytes.
type responseSizer struct {
	view  *mvcc.View
	meter mvcc.Meter
	err   error // the first error; it stops all further visits

	root *pb.TxnRequest // nil once its puts have been collected in puts
	puts []sizedPut     // sorted by key
}

// sizedPut is the key of a put, with the cumulative size of all puts up to and including it.
type sizedPut struct {
	key []byte
	sum int64
}

func (s *responseSizer) txn(r *pb.TxnRequest) int64 { return max(s.ops(r.Success), s.ops(r.Failure)) }

func (s *responseSizer) ops(ops []*pb.RequestOp) (size int64) {
	for _, op := range ops {
		switch o := op.Request.(type) {
		case *pb.RequestOp_RequestRange:
			q := toQuery(o.RequestRange)
			size += s.query(q) + s.written(q)
		case *pb.RequestOp_RequestPut:
			size += s.put(o.RequestPut)
		case *pb.RequestOp_RequestDeleteRange:
			size += s.delete(o.RequestDeleteRange)
		case *pb.RequestOp_RequestTxn:
			size += s.txn(o.RequestTxn)
		}
	}
	return size
}

func (s *responseSizer) put(r *pb.PutRequest) int64 {
	if !r.GetPrevKv() {
		return 0
	}
	return s.query(mvcc.Query{Span: mvcc.Span{Key: r.Key}})
}

func (s *responseSizer) delete(r *pb.DeleteRangeRequest) int64 {
	if !r.GetPrevKv() {
		return 0
	}
	return s.query(mvcc.Query{Span: mvcc.Span{Key: r.Key, End: r.RangeEnd}})
}

// query returns the size of the result of q. It returns 0 for a revision that the view cannot read,
// because the request itself will report that error.
func (s *responseSizer) query(q mvcc.Query) int64 {
	if s.err != nil {
		return 0
	}
	size, err := s.view.WithMeter(s.meter).RangeBytes(q)
	if !errors.Is(err, mvcc.ErrCompacted) && !errors.Is(err, mvcc.ErrFuture) && !errors.Is(err, mvcc.ErrViewTooOld) {
		s.err = err
	}
	return size
}

// written returns the bytes that the transaction's own puts may add to the result of q.
func (s *responseSizer) written(q mvcc.Query) int64 {
	if q.CountOnly {
		return 0
	}
	if s.root != nil {
		eachPut(s.root, func(put *pb.PutRequest) {
			s.puts = append(s.puts, sizedPut{put.Key, int64(len(put.Key) + len(put.Value))})
		})
		slices.SortFunc(s.puts, func(a, b sizedPut) int { return bytes.Compare(a.key, b.key) })
		for i := 1; i < len(s.puts); i++ {
			s.puts[i].sum += s.puts[i-1].sum
		}
		s.root = nil
	}
	from := sort.Search(len(s.puts), func(i int) bool { return bytes.Compare(s.puts[i].key, q.Key) >= 0 })
	n := sort.Search(len(s.puts)-from, func(i int) bool { return !q.Contains(s.puts[from+i].key) })
	return s.sumOf(from+n) - s.sumOf(from)
}

// sumOf returns the bytes of the first n puts.
func (s *responseSizer) sumOf(n int) int64 {
	if n == 0 {
		return 0
	}
	return s.puts[n-1].sum
}

// DeferredBytes returns the number of bytes that Complete will read. It reports the keys that it
// visits to m.
func (d *deferredReads) DeferredBytes(m mvcc.Meter) (size int64, err error) {
	for _, read := range d.ranges {
		n, err := d.pin.View(read.at).WithMeter(m).RangeBytes(read.query)
		if err != nil {
			return 0, err
		}
		size += n
	}
	return size, nil
}

// Abandon releases the deferred reads of a reply that will not be sent. It is called instead of
// Complete.
func (d *deferredReads) Abandon() {
	d.pin.Release()
	d.pin = nil
}

// DeletedKeys returns an upper bound on the number of keys that a request would delete if it ran on
// the view.
func (v *View) DeletedKeys(r *Request) int64 {
	if r.Txn != nil {
		return v.deletedByTxn(r.Txn)
	}
	return v.deletedBy(r.DeleteRange)
}

func (v *View) deletedBy(r *pb.DeleteRangeRequest) int64 {
	if r == nil {
		return 0
	}
	return int64(v.Keys.CountLive(mvcc.Span{Key: r.Key, End: r.RangeEnd}))
}

func (v *View) deletedByTxn(r *pb.TxnRequest) (maxKeys int64) {
	for _, ops := range [...][]*pb.RequestOp{r.GetSuccess(), r.GetFailure()} {
		var keys int64
		for _, op := range ops {
			keys += v.deletedBy(op.GetRequestDeleteRange()) + v.deletedByTxn(op.GetRequestTxn())
		}
		maxKeys = max(maxKeys, keys)
	}
	return maxKeys
}
