package mvcc

import (
	"slices"
	"sync/atomic"

	"kvd/internal/storage/store"
)

// Position identifies a point in a write transaction by the number of changes made so far.
type Position struct {
	main    int64
	changes int64
}

// Position returns the current position of the transaction.
func (w *WriteTxn) Position() Position { return Position{w.main, w.changes} }

// Pin prevents later compactions from removing the data that a write transaction could read, so
// that another goroutine can perform the transaction's reads afterward. A Pin also survives the
// installation of a snapshot: it receives a reader on the old store just before that store is
// replaced.
type Pin struct {
	view      *View // nil after Release
	compacted int64 // revision of the last compaction when the pin was created
	released  atomic.Bool
	oldStore  atomic.Pointer[oldStore] // set just before the store is replaced; cleared by Release
}

// oldStore is the result of opening a store that a snapshot is about to replace. All reads of a pin
// share it, so its Close does nothing.
type oldStore struct {
	store.Reader
	err error
}

func (*oldStore) Close() error { return nil }

// Pin returns a pin for the transaction that has just ended. The caller must release it, because
// later compactions remove nothing until then.
func (k *Keyspace) Pin() *Pin {
	p := &Pin{view: k.View(), compacted: k.compacted}
	p.view.removedBelow = &atomic.Int64{} // the view never becomes too old
	p.view.openReader = func() (store.Reader, error) { return p.openReader(k.openReader) }
	k.pins = append(k.pins.held(), p)
	return p
}

// View returns the keyspace as the transaction saw it at the given position.
func (p *Pin) View(at Position) *View {
	v := *p.view
	v.revision = at.main
	v.changes = at.changes
	if at.changes == 0 {
		v.revision--
	}
	return &v
}

// Release releases the pin. Any goroutine may call it.
func (p *Pin) Release() {
	p.view = nil
	p.released.Store(true)
	p.closeOldStore()
}

// openReader opens the store that contains the pin's rows. It checks oldStore only after opening
// the current store. oldStore is set before the store is replaced, so if it is still nil, the store
// that was just opened is the pin's own.
func (p *Pin) openReader(open OpenReader) (store.Reader, error) {
	r, err := open()
	old := p.oldStore.Load()
	if old == nil {
		return r, err
	}
	if err == nil {
		r.Close()
	}
	return old, old.err
}

// keepStore opens the store for the remaining reads of the pin.
func (p *Pin) keepStore(open OpenReader) {
	r, err := open()
	p.oldStore.Store(&oldStore{r, err})
	if p.released.Load() { // a concurrent Release may not have seen oldStore
		p.closeOldStore()
	}
}

func (p *Pin) closeOldStore() {
	if old := p.oldStore.Swap(nil); old != nil && old.err == nil {
		old.Reader.Close()
	}
}

// pins lists the pins that may still be held, oldest first.
type pins []*Pin

// held drops the released pins from the front of the list and returns the rest.
func (ps *pins) held() pins {
	for len(*ps) > 0 && (*ps)[0].released.Load() {
		*ps = (*ps)[1:]
	}
	return *ps
}

// heldBefore reports whether a pin that predates the given compaction is still held. Newer pins do
// not need the data that the compaction removes, so a steady stream of pins cannot block it.
func (ps *pins) heldBefore(compacted int64) bool {
	held := ps.held()
	return len(held) > 0 && held[0].compacted < compacted
}

// find is like keyEntry.find, but ignores the changes after the view's position in its transaction.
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
