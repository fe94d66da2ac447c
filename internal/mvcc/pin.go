package mvcc

import (
	"slices"
	"sync/atomic"
)

// Position is a moment within a write transaction: after so many of its changes.
type Position struct {
	main    int64
	changes int64
}

// Position returns the present moment of the transaction.
func (w *WriteTxn) Position() Position { return Position{w.main, w.changes} }

// Pin keeps what the last transaction could read from being removed by later compactions, so
// that another goroutine can make its reads.
type Pin struct {
	view      *View // nil once it is released
	compacted int64 // the last compaction before it
	released  atomic.Bool
}

// Pin returns a pin for the transaction that has just ended. It must be released: until then
// later compactions remove nothing.
func (k *Keyspace) Pin() *Pin {
	p := &Pin{view: k.View(), compacted: k.compacted}
	k.pins = append(k.pins.held(), p)
	return p
}

// View returns the keyspace as the transaction saw it at that position.
func (p *Pin) View(at Position) *View {
	v := *p.view
	v.revision, v.changes = at.main, at.changes
	if at.changes == 0 {
		v.revision--
	}
	return &v
}

// Release ends the pin. Any goroutine may call it.
func (p *Pin) Release() {
	p.view = nil
	p.released.Store(true)
}

// pins lists each Pin that may still be held, the oldest first.
type pins []*Pin

// held forgets the pins at the front that were released, and returns the rest.
func (ps *pins) held() pins {
	for len(*ps) > 0 && (*ps)[0].released.Load() {
		*ps = (*ps)[1:]
	}
	return *ps
}

// heldBefore reports whether a pin from before a compaction is held. Later pins do not need
// what it removes, so a stream of them does not hold it up.
func (ps *pins) heldBefore(compacted int64) bool {
	held := ps.held()
	return len(held) > 0 && held[0].compacted < compacted
}

// find is keyEntry.find, without the changes that follow the view's position.
func (v *View) find(e *keyEntry, rev int64) (rowRef, *record) {
	if v.changes == 0 || rev != v.revision {
		return e.find(rev)
	}
	seen := func(m rowRef) bool {
		return m.main() < rev || m.main() == rev && m.revision().Sub < v.changes
	}
	for r := e.newest.Load(); r != nil; r = e.before(r) {
		if seen(r.ref()) {
			return r.ref(), r
		}
	}
	refs := e.history.Load().all()
	for _, m := range slices.Backward(refs[:countUpTo(refs, rev)]) {
		if seen(m) {
			return m, nil
		}
	}
	return rowRef{}, nil
}
