package state

import (
	"bytes"
	"cmp"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/base/threshold"
	"kvd/internal/state/mvcc"
)

// txnSource is what a transaction reads from: a view, or an open write transaction.
type txnSource interface {
	Range(mvcc.Query) (mvcc.RangeResult, error)
	Items(span mvcc.Span, visit func(mvcc.Item) bool) error
	KV(mvcc.Item) ([]byte, error)
	Revision() int64
	Compacted() int64
}

// txnRun executes a transaction in three steps:
//
//  1. The compares, including those of nested transactions, choose the branches. They see the state
//     before the transaction.
//  2. The operations in the chosen branches are checked.
//  3. The operations run. At this point they can no longer be rejected.
type txnRun struct {
	source    txnSource
	counts    *Counts
	write     *mvcc.WriteTxn // same as source; nil for a read-only transaction
	machine   *Machine
	needReply bool // ranges run only if a caller waits for them
	deferred  []deferredRange
}

// prepare performs the first two steps, and returns the path that evalCompares chose.
func (t *txnRun) prepare(r *pb.TxnRequest, buf []bool) (path []bool, err error) {
	if path, err = t.evalCompares(r, buf); err == nil {
		_, err = t.checkOps(r, path)
	}
	return path, err
}

// pathCapacity is the longest path that fits on the stack. A path records the chosen branch of a
// transaction and of each nested transaction that runs.
const pathCapacity = 8

// beginRun begins a write transaction of the applier.
func (m *Machine) beginRun(needReply bool) txnRun {
	w := m.keys.Begin()
	m.allowance = readAllowance{inlineKeys, inlineBytes}
	return txnRun{source: w, counts: &m.counts, write: w, machine: m, needReply: needReply}
}

func (m *Machine) txn(r *pb.TxnRequest, needReply bool) Outcome {
	x := m.beginRun(needReply)
	w := x.write
	began := m.counts.calls()
	var buf [pathCapacity]bool
	path, err := x.prepare(r, buf[:0])
	m.counts.endTxn(began) // etcd counts these reads as a separate transaction
	if err != nil {
		w.End()
		return Outcome{Err: err}
	}
	defer m.counts.endTxn(m.counts.calls())
	reply, _, err := x.run(r, path)
	if err != nil {
		w.End()
		return Outcome{Fatal: err}
	}
	reply.Revision = w.Revision()
	out := endWrite(w, reply)
	reply.deferredReads = x.pinDeferred()
	return out
}

// ReadTxn runs a read-only transaction on the view.
func (v *View) ReadTxn(r *pb.TxnRequest) (*TxnReply, error) {
	var counts Counts
	defer v.reads.add(&counts)
	x := txnRun{source: v.Keys, counts: &counts, needReply: true}
	path, err := x.prepare(r, nil)
	var reply *TxnReply
	if err == nil {
		reply, _, err = x.run(r, path)
	}
	if v.Keys.TooOld() { // checked even after an error: the compares may have chosen the wrong branch
		return nil, mvcc.ErrViewTooOld
	}
	if err != nil {
		return nil, err
	}
	reply.Revision = v.Keys.Revision()
	return reply, nil
}

// chosenOps returns the operations of the branch that the compares chose.
func chosenOps(r *pb.TxnRequest, succeeded bool) []*pb.RequestOp {
	if succeeded {
		return r.Success
	}
	return r.Failure
}

// evalCompares evaluates the compares of r and appends the result to path. It then does the same,
// depth first, for the nested transactions in the chosen branch.
func (t *txnRun) evalCompares(r *pb.TxnRequest, path []bool) ([]bool, error) {
	succeeded := true
	for _, c := range r.Compare {
		holds, err := t.compare(c)
		if err != nil {
			return nil, err
		}
		if !holds {
			succeeded = false
			break
		}
	}
	path = append(path, succeeded)
	for _, op := range chosenOps(r, succeeded) {
		if nested := op.GetRequestTxn(); nested != nil {
			var err error
			if path, err = t.evalCompares(nested, path); err != nil {
				return nil, err
			}
		}
	}
	return path, nil
}

// compare reports whether all keys in the span of c satisfy c. If the span has no keys, it compares
// against a key whose numeric fields are all 0, and a comparison by value fails.
func (t *txnRun) compare(c *pb.Compare) (bool, error) {
	t.counts.Ranges++
	if len(c.RangeEnd) > 0 || t.write == nil {
		return compareSpan(t.source, c)
	}
	if item, exists := t.write.Item(c.Key); exists {
		return compareItem(t.source, c, item)
	}
	return compareMissing(c), nil
}

func compareSpan(s txnSource, c *pb.Compare) (holds bool, err error) {
	found := false
	readErr := s.Items(mvcc.Span{Key: c.Key, End: c.RangeEnd}, func(i mvcc.Item) bool {
		found = true
		holds, err = compareItem(s, c, i)
		return holds && err == nil
	})
	if readErr != nil {
		return false, readErr
	}
	if err != nil || found {
		return holds, err
	}
	return compareMissing(c), nil
}

func compareMissing(c *pb.Compare) bool {
	return c.Target != pb.Compare_VALUE && satisfied(c.Result, compareNumber(c, 0, 0, 0, 0))
}

func compareItem(s txnSource, c *pb.Compare, i mvcc.Item) (bool, error) {
	if c.Target != pb.Compare_VALUE {
		return satisfied(c.Result, compareNumber(c, i.Version(), i.Create(), i.Mod(), i.Lease())), nil
	}
	kv, err := s.KV(i)
	if err != nil {
		return false, err
	}
	parsed, err := mvcc.Parse(kv)
	if err != nil {
		return false, err
	}
	given, _ := c.TargetUnion.(*pb.Compare_Value)
	var value []byte
	if given != nil {
		value = given.Value
	}
	return satisfied(c.Result, bytes.Compare(parsed.Value, value)), nil
}

// compareNumber compares a numeric target. If c holds a value for a different target, that value is
// treated as 0. An unknown target compares as equal.
func compareNumber(c *pb.Compare, version, create, mod, lease int64) int {
	switch c.Target {
	case pb.Compare_VERSION:
		return cmp.Compare(version, c.GetVersion())
	case pb.Compare_CREATE:
		return cmp.Compare(create, c.GetCreateRevision())
	case pb.Compare_MOD:
		return cmp.Compare(mod, c.GetModRevision())
	case pb.Compare_LEASE:
		return cmp.Compare(lease, c.GetLease())
	default:
		return 0
	}
}

func satisfied(want pb.Compare_CompareResult, got int) bool {
	switch want {
	case pb.Compare_EQUAL:
		return got == 0
	case pb.Compare_NOT_EQUAL:
		return got != 0
	case pb.Compare_GREATER:
		return got > 0
	case pb.Compare_LESS:
		return got < 0
	default:
		return true
	}
}

// checkOps returns an error if an operation on the path must be rejected. rest is the part of the
// path that follows this transaction.
func (t *txnRun) checkOps(r *pb.TxnRequest, path []bool) (rest []bool, err error) {
	succeeded, rest := path[0], path[1:]
	for _, op := range chosenOps(r, succeeded) {
		switch o := op.Request.(type) {
		case *pb.RequestOp_RequestRange:
			err = checkRevision(t.source, o.RequestRange.GetRevision())
		case *pb.RequestOp_RequestPut:
			err = t.machine.checkPut(t.write, o.RequestPut)
		case *pb.RequestOp_RequestTxn:
			rest, err = t.checkOps(o.RequestTxn, rest)
		}
		if err != nil {
			return nil, err
		}
	}
	return rest, nil
}

// checkRevision checks the revision of a range inside a transaction. A negative revision can count
// as compacted here, whereas in a standalone range it means the newest revision.
func checkRevision(s txnSource, rev int64) error {
	switch {
	case rev == 0:
		return nil
	case rev > s.Revision():
		return mvcc.ErrFuture
	case rev < s.Compacted():
		return mvcc.ErrCompacted
	}
	return nil
}

// run executes the operations of the branches on the path. rest is the part of the path that
// follows this transaction.
func (t *txnRun) run(r *pb.TxnRequest, path []bool) (reply *TxnReply, rest []bool, err error) {
	reply = &TxnReply{Succeeded: path[0]}
	rest = path[1:]
	ops := chosenOps(r, path[0])
	switch len(ops) {
	case 0:
	case 1:
		reply.Responses = reply.one[:0]
	default:
		reply.Responses = make([]any, 0, len(ops))
	}
	for _, op := range ops {
		var response any
		switch o := op.Request.(type) {
		case *pb.RequestOp_RequestRange:
			response, err = t.read(o.RequestRange)
		case *pb.RequestOp_RequestPut:
			if readsPrevious(o.RequestPut) {
				t.machine.counts.Ranges++ // in addition to the read that checkPut counted
			}
			response, err = t.machine.runPut(t.write, o.RequestPut)
		case *pb.RequestOp_RequestDeleteRange:
			response, err = t.delete(o.RequestDeleteRange)
		case *pb.RequestOp_RequestTxn:
			response, rest, err = t.run(o.RequestTxn, rest)
		default:
			continue // the API rejects such requests
		}
		if err != nil {
			return nil, nil, err
		}
		reply.Responses = append(reply.Responses, response)
	}
	return reply, rest, nil
}

func (t *txnRun) read(r *pb.RangeRequest) (*RangeReply, error) {
	if !t.needReply {
		return &RangeReply{Revision: t.source.Revision()}, nil
	}
	t.counts.Ranges++
	if t.write != nil {
		reply := &RangeReply{}
		return reply, t.readOrDefer(toQuery(r), reply)
	}
	result, err := t.source.Range(toQuery(r))
	if err != nil {
		return nil, err
	}
	return rangeReply(result), nil
}

// Limits on how much the applier itself reads for the ranges of one transaction.
const (
	inlineKeys  = threshold.InlineKeys
	inlineBytes = 4 << 20
)

// readAllowance is the unused part of those limits. It implements mvcc.Meter for the applier.
type readAllowance struct{ keys, bytes int }

var errAllowanceExhausted = errors.New("the applier's read allowance for this transaction is exhausted")

func (a *readAllowance) Gathered(bytes int) error {
	a.bytes -= bytes
	return a.check()
}

func (a *readAllowance) Visited(keys int) error {
	a.keys -= keys
	return a.check()
}

func (a *readAllowance) check() error {
	if a.keys < 0 || a.bytes < 0 {
		return errAllowanceExhausted
	}
	return nil
}

// deferredReads holds the ranges of a write request that the applier has left for the caller to
// read. A nil *deferredReads means that there are none.
type deferredReads struct {
	pin    *mvcc.Pin // nil once the ranges have been read
	ranges []deferredRange
}

type deferredRange struct {
	query mvcc.Query
	at    mvcc.Position
	reply rangeHolder // the reply, or the part of it, that receives the result
}

// rangeHolder is a reply that holds the result of a range.
type rangeHolder interface{ setRange(mvcc.RangeResult) }

func (r *RangeReply) setRange(p mvcc.RangeResult) { *r = *rangeReply(p) }

func (r *DeleteReply) setRange(p mvcc.RangeResult) { r.Previous = p.KVs }

// readOrDefer executes a range that is part of a write request. If the range exceeds the allowance,
// readOrDefer defers it to Complete.
func (t *txnRun) readOrDefer(q mvcc.Query, reply rangeHolder) error {
	if allowance := &t.machine.allowance; allowance.check() == nil {
		result, err := t.write.RangeWithMeter(q, allowance)
		if !errors.Is(err, errAllowanceExhausted) {
			reply.setRange(result)
			return err
		}
	}
	threshold.Crossed(threshold.DeferredRange)
	t.deferred = append(t.deferred, deferredRange{q, t.write.Position(), reply})
	return nil
}

// pinDeferred returns the deferred reads of a write that has just ended.
func (t *txnRun) pinDeferred() *deferredReads {
	if t.deferred == nil {
		return nil
	}
	return &deferredReads{t.machine.keys.Pin(), t.deferred}
}

// Incomplete reports whether the reply still lacks range results or previous KeyValues. If so, the
// recipient must call Complete or Abandon, because compactions are blocked until then.
func (d *deferredReads) Incomplete() bool { return d != nil && d.pin != nil }

// Complete performs the deferred reads. Each range sees the state that it would have seen within
// the write. Any goroutine may call Complete, but only once. The write has been applied even if
// Complete returns an error. m may be nil.
func (d *deferredReads) Complete(m mvcc.Meter) error {
	pin := d.pin
	d.pin = nil
	defer pin.Release()
	for _, read := range d.ranges {
		result, err := pin.View(read.at).WithMeter(m).Range(read.query)
		if err != nil {
			return err
		}
		read.reply.setRange(result)
	}
	return nil
}
