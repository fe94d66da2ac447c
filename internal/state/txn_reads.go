package state

import (
	"errors"

	"kvd/internal/mvcc"
)

// What the applier itself reads for the ranges of one transaction, at most.
const (
	inlineKeys  = 1000
	inlineBytes = 4 << 20
)

// allowance is what is left of that; it is the mvcc.Meter of the applier.
type allowance struct{ keys, bytes int }

var errSpent = errors.New("the applier has read enough for one transaction")

func (a *allowance) Gathered(bytes int) error {
	a.bytes -= bytes
	return a.check()
}

func (a *allowance) Visited(keys int) error {
	a.keys -= keys
	return a.check()
}

func (a *allowance) check() error {
	if a.keys < 0 || a.bytes < 0 {
		return errSpent
	}
	return nil
}

// deferredReads are the ranges of a transaction that the applier has left to the caller.
type deferredReads struct {
	pin    *mvcc.Pin
	ranges []deferredRange
}

type deferredRange struct {
	query mvcc.Query
	at    mvcc.Position
	reply *RangeReply // in the reply of the transaction; empty until it is read
}

// readOrDefer answers a range of a transaction that the applier runs. Beyond the allowance it
// returns a reply that TxnReply.Complete fills in.
func (x *txnRun) readOrDefer(q mvcc.Query) (*RangeReply, error) {
	if left := &x.machine.allowance; left.check() == nil {
		page, err := x.write.RangeWithMeter(q, left)
		if err == nil {
			return rangeReply(page), nil
		}
		if !errors.Is(err, errSpent) {
			return nil, err
		}
	}
	reply := &RangeReply{}
	x.deferred = append(x.deferred, deferredRange{q, x.write.Position(), reply})
	return reply, nil
}

// Incomplete reports whether the reply lacks the answers to ranges. Then whoever has got it must
// call Complete, because compactions wait for that.
func (r *TxnReply) Incomplete() bool { return r.deferred != nil }

// Complete reads the ranges of an incomplete reply, each as the transaction saw it. Any goroutine
// may call it, once. The transaction has been applied, whatever it returns. The meter may be nil.
func (r *TxnReply) Complete(m mvcc.Meter) error {
	d := r.deferred
	r.deferred = nil
	defer d.pin.Release()
	for _, read := range d.ranges {
		page, err := d.pin.View(read.at).WithMeter(m).Range(read.query)
		if err != nil {
			return err
		}
		*read.reply = *rangeReply(page)
	}
	return nil
}
