package mvcc

import (
	"bytes"
	"cmp"
	"container/heap"
	"slices"
	"sort"

	"kvd/internal/base/threshold"
	"kvd/internal/storage/store"
)

// indexedSpanKeys is the largest number of keys, including deleted ones, whose events are found in
// the index. Visiting that many keys costs about as much as creating a watcher.
const indexedSpanKeys = threshold.IndexedSpanKeys

// changesOften reports whether span has had more than one change per two revisions since rev.
func (v *View) changesOften(span Span, rev int64) bool {
	changes := 0
	for _, list := range v.changesSince(span, rev) {
		changes += len(list)
	}
	return int64(changes)*2 > v.revision-rev
}

// lookUp finds the span's changes in the index, and reads only those.
func (c *eventCollector) lookUp() error {
	changes := c.view.changesSince(c.query.Span, c.query.From.Main)
	var refs []rowRef
	for len(changes) > 0 && !c.full {
		refs = changes.popRevision(refs[:0])
		switch rev := refs[0].main(); {
		case rev > c.view.revision:
			return nil
		case rev >= c.firstRecent():
			c.addRecent(c.recent[searchRevision(c.recent, rev)])
		default:
			if err := c.addStored(refs); err != nil {
				return err
			}
			c.endRevision(rev)
		}
	}
	return nil
}

// addStored adds the events for the given rows of one revision. It reorders refs.
func (c *eventCollector) addStored(refs []rowRef) error {
	if err := c.open(); err != nil {
		return err
	}
	slices.SortFunc(refs, func(a, b rowRef) int { return cmp.Compare(a.revision().Sub, b.revision().Sub) })
	next := c.firstSub(refs[0].main()) // also skips duplicates
	for _, ref := range refs {
		var err error
		at := ref.revision()
		if i, ok := findBulkRows(c.view.bulkRows, at); ok {
			rows := c.view.bulkRows[i]
			end := int64(rows.first + rows.keys)
			err = c.addBulkRows(at.Main, max(next, int64(rows.first)), end)
			next = max(next, end)
		} else if at.Sub >= next {
			err = c.addRef(ref)
			next = at.Sub + 1
		}
		if err != nil || c.full {
			return err
		}
	}
	return nil
}

func (c *eventCollector) addRef(ref rowRef) error {
	value := c.rowOf(ref)
	switch {
	case value != nil:
		return c.addRow(ref.revision(), ref.tombstone(), value)
	case c.view.tooOldFor(ref.main() - 1):
		return nil // A compaction also removes the rows that were overwritten within its own revision.
	}
	return missingRowError(ref.revision())
}

// addBulkRows adds the span's events among the tombstones [from, to) of a bulk deletion. The keys of
// such a deletion share one tombstone in memory, so the index does not know their rows. But the rows
// are sorted by key.
func (c *eventCollector) addBulkRows(rev, from, to int64) (err error) {
	refAt := func(sub int64) rowRef { return newRowRef(rev, int32(sub), true) }
	keyAt := func(sub int64) []byte {
		ref := refAt(sub)
		key, parseErr := keyOfRow(ref.revision(), c.rowOf(ref))
		if key == nil {
			err = cmp.Or(parseErr, missingRowError(ref.revision()))
		}
		return key
	}
	span := c.query.Span
	before := sort.Search(int(max(to-from, 0)), func(i int) bool { return bytes.Compare(keyAt(from+int64(i)), span.Key) >= 0 })
	for sub := from + int64(before); sub < to && !c.full && span.Contains(keyAt(sub)) && err == nil; sub++ {
		err = c.addRef(refAt(sub))
	}
	return err
}

func (c *eventCollector) rowOf(ref rowRef) []byte {
	c.rowKey = ref.appendRowKey(c.rowKey[:0])
	return c.reader.Value(store.Key, c.rowKey)
}

// changesSince returns the changes to the keys of span from revision rev on. The result may include
// changes that are newer than the view.
func (v *View) changesSince(span Span, rev int64) changeHeap {
	var changes changeHeap
	if span.Single() {
		if e := findEntry(v.index, v.hashIndex, span.Key); e != nil {
			changes.addKey(e, rev)
		}
	} else {
		v.index.scan(span, nil, func(leaf *node, from, to int) bool {
			for i := from; i < to; i++ {
				// Reading a packed key allocates an entry, and most packed keys are too old.
				if key := leaf.slots[i].load(); !key.isPacked() || key.packedRow().ref.main() >= rev {
					changes.addKey(leaf.slots[i].read(), rev)
				}
			}
			return true
		})
	}
	heap.Init(&changes)
	return changes
}

// changeHeap merges lists of rows by their main revision. Each list is ascending and not empty.
type changeHeap [][]rowRef

// addKey adds the changes to a key from revision rev on. A change that the writer is moving to the
// key's history may be added twice; see keyEntry.
func (h *changeHeap) addKey(e *keyEntry, rev int64) {
	var newer []rowRef
	for r := e.newest.Load(); r != nil && r.main >= rev; r = e.before(r) {
		newer = append(newer, r.ref())
	}
	if len(newer) == 0 {
		return
	}
	slices.Reverse(newer)
	*h = append(*h, newer)
	history := e.history.Load().all()
	if older := history[countUpTo(history, rev-1):]; len(older) > 0 {
		*h = append(*h, older)
	}
}

// popRevision removes the rows of the oldest revision, and appends them to refs in any order.
func (h *changeHeap) popRevision(refs []rowRef) []rowRef {
	for rev := h.oldest(0); len(*h) > 0 && h.oldest(0) == rev; {
		list := &(*h)[0]
		refs = append(refs, (*list)[0])
		if len(*list) == 1 {
			heap.Pop(h)
		} else {
			*list = (*list)[1:]
			heap.Fix(h, 0)
		}
	}
	return refs
}

func (h *changeHeap) oldest(list int) int64 { return (*h)[list][0].main() }

func (h *changeHeap) Len() int           { return len(*h) }
func (h *changeHeap) Less(i, j int) bool { return h.oldest(i) < h.oldest(j) }
func (h *changeHeap) Swap(i, j int)      { (*h)[i], (*h)[j] = (*h)[j], (*h)[i] }
func (h *changeHeap) Push(list any)      { *h = append(*h, list.([]rowRef)) }

// Pop returns nil instead of the list, which no caller needs.
func (h *changeHeap) Pop() any {
	*h = (*h)[:len(*h)-1]
	return nil
}
