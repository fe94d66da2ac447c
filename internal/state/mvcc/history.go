package mvcc

import (
	"sort"
	"sync/atomic"
)

// rowRef identifies the row of a change whose record is no longer in memory. There is one for every
// historical change, so it is small and contains no pointers for the garbage collector to scan. The
// zero value refers to no row.
type rowRef struct {
	mainHigh, mainLow uint32 // main revision
	sub               uint32 // the highest bit is set for a tombstone
}

const tombstoneBit = 1 << 31

func newRowRef(main int64, sub int32, tombstone bool) rowRef {
	m := rowRef{uint32(uint64(main) >> 32), uint32(main), uint32(sub)}
	if tombstone {
		m.sub |= tombstoneBit
	}
	return m
}

func (r rowRef) main() int64        { return int64(uint64(r.mainHigh)<<32 | uint64(r.mainLow)) }
func (r rowRef) tombstone() bool    { return r.sub&tombstoneBit != 0 }
func (r rowRef) isZero() bool       { return r == rowRef{} }
func (r rowRef) revision() Revision { return Revision{r.main(), int64(r.sub &^ tombstoneBit)} }

// live reports whether r refers to a row that is not a tombstone.
func (r rowRef) live() bool { return !r.isZero() && !r.tombstone() }

// appendRowKey appends the key of the row.
func (r rowRef) appendRowKey(b []byte) []byte {
	b = r.revision().AppendRowKey(b)
	if r.tombstone() {
		b = append(b, tombstoneSuffix)
	}
	return b
}

// partialRecord returns a record with the fields that are known without reading the row.
func (r rowRef) partialRecord() *record {
	return &record{main: r.main(), sub: int32(r.sub &^ tombstoneBit), tombstone: r.tombstone(), kind: partial}
}

// history holds the references to a key's older rows, oldest first. Only the writer appends to it.
// A new reference becomes visible to readers when n is updated.
type history struct {
	refs []rowRef // only the first n are valid
	n    atomic.Int64
}

func (h *history) all() []rowRef {
	if h == nil {
		return nil
	}
	return h.refs[:h.n.Load()]
}

// countUpTo returns the number of leading refs whose revision is at most rev.
func countUpTo(refs []rowRef, rev int64) int {
	return sort.Search(len(refs), func(i int) bool { return refs[i].main() > rev })
}

// appendHistory adds a reference. Only the writer calls it.
func (e *keyEntry) appendHistory(m rowRef) { e.appendHistoryGrowing(m, 4) }

// appendHistoryGrowing is like appendHistory, but grows a full history by at least minGrowth
// elements.
func (e *keyEntry) appendHistoryGrowing(m rowRef, minGrowth int) {
	p := e.history.Load()
	old := p.all()
	if p == nil || len(old) == len(p.refs) {
		p = &history{refs: make([]rowRef, len(old)+len(old)/2+minGrowth)}
		copy(p.refs, old)
		defer e.history.Store(p)
	}
	p.refs[len(old)] = m
	p.n.Store(int64(len(old) + 1))
}

// setHistory replaces the history of the key.
func (e *keyEntry) setHistory(refs []rowRef) {
	if len(refs) == 0 {
		e.history.Store(nil)
		return
	}
	p := &history{refs: refs}
	p.n.Store(int64(len(refs)))
	e.history.Store(p)
}
