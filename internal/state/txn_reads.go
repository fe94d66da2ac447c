package state

import (
	"errors"

	"kvd/internal/base/threshold"
	"kvd/internal/state/mvcc"
)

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
