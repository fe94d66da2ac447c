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

func (m rowRef) main() int64        { return int64(uint64(m.mainHigh)<<32 | uint64(m.mainLow)) }
func (m rowRef) tombstone() bool    { return m.sub&tombstoneBit != 0 }
func (m rowRef) isZero() bool       { return m == rowRef{} }
func (m rowRef) revision() Revision { return Revision{m.main(), int64(m.sub &^ tombstoneBit)} }

// live reports whether m refers to a row that is not a tombstone.
func (m rowRef) live() bool { return !m.isZero() && !m.tombstone() }

// appendRowKey appends the key of the row.
func (m rowRef) appendRowKey(b []byte) []byte {
	b = m.revision().AppendRowKey(b)
	if m.tombstone() {
		b = append(b, tombstoneSuffix)
	}
	return b
}

// partialRecord returns a record with the fields that are known without reading the row.
func (m rowRef) partialRecord() *record {
	return &record{main: m.main(), sub: int32(m.sub &^ tombstoneBit), tombstone: m.tombstone(), kind: partial}
}

// history holds the references to a key's older rows, oldest first. Only the writer appends to it.
// A new reference becomes visible to readers when n is updated.
type history struct {
	refs []rowRef // only the first n are valid
	n    atomic.Int64
}

func (p *history) all() []rowRef {
	if p == nil {
		return nil
	}
	return p.refs[:p.n.Load()]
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
