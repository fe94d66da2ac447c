package mvcc

import (
	"cmp"
	"slices"
)

// Dead rows are scattered across the database file. If they were removed in the order in which they
// died, each removal would rewrite a leaf page and a branch page. In file order, adjacent rows
// share those pages. A compaction therefore first sorts up to maxDueRuns runs of rows, one run per
// step, and then removes all of them in revision order.
const (
	dueRunLimits  = 16 // length of a run, as a multiple of a step's row limit
	maxDueRunRows = 16 << 10
	maxDueRuns    = 64
)

// dueRows holds the dead rows that the current compaction removes next.
type dueRows struct {
	runs     [][]rowRef // each sorted and non-empty
	count    int64
	removing bool // set while the runs are drained; no run is added meanwhile
}

// remove performs one step of the compaction at rev, passes up to limit rows to visit, and reports
// whether more remain. A tombstone is never removed before the value that it deleted: the value is
// dequeued first, and the dequeued rows are removed in revision order.
func (d *deadRows) remove(rev int64, limit int, visit func(rowRef)) (more bool) {
	due := &d.due
	if !due.removing {
		due.add(d.popUpTo(rev, min(limit*dueRunLimits, maxDueRunRows)))
		if len(due.runs) < maxDueRuns && d.next(rev) != nil {
			return true
		}
	}
	for ; limit > 0 && due.count > 0; limit-- {
		visit(due.pop())
	}
	due.removing = due.count > 0
	return due.removing || d.next(rev) != nil
}

// popUpTo dequeues up to n of the rows that a compaction at rev removes.
func (d *deadRows) popUpTo(rev int64, n int) (rows []rowRef) {
	for q := d.next(rev); q != nil && len(rows) < n; q = d.next(rev) {
		rows = append(rows, q.pop())
	}
	return rows
}

func (d *dueRows) add(run []rowRef) {
	if len(run) > 0 {
		slices.SortFunc(run, compareRefs)
		d.runs = append(d.runs, run)
		d.count += int64(len(run))
	}
}

// pop removes and returns the row with the lowest revision. d must not be empty.
func (d *dueRows) pop() rowRef {
	first := 0
	for i, run := range d.runs {
		if compareRefs(run[0], d.runs[first][0]) < 0 {
			first = i
		}
	}
	row := d.runs[first][0]
	d.runs[first] = d.runs[first][1:]
	if len(d.runs[first]) == 0 {
		d.runs = slices.Delete(d.runs, first, first+1)
	}
	d.count--
	return row
}

func compareRefs(a, b rowRef) int {
	if a.main() != b.main() {
		return cmp.Compare(a.main(), b.main())
	}
	return cmp.Compare(a.sub&^tombstoneBit, b.sub&^tombstoneBit)
}
