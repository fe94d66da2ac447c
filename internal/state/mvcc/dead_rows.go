package mvcc

import (
	"cmp"
	"encoding/binary"
	"slices"
)

// deadRow is a row that a future compaction will remove: a superseded value or a tombstone.
type deadRow struct {
	ref         rowRef
	removableAt int64 // lowest compaction revision that removes the row
}

// deadRows holds all dead rows. The rows of bulk deletions are queued late, by Settle, so they need
// separate queues to keep each queue sorted.
type deadRows struct {
	single, bulkDeleted, bulkTombstones deadRowQueue
	due                                 dueRows // rows already taken from the queues
}

func (d *deadRows) count() int64 {
	return d.single.count + d.bulkDeleted.count + d.bulkTombstones.count + d.due.count
}

// next returns the queue that holds the next row for a compaction at rev, or nil if there is none.
// The order matters: if a tombstone were removed before the value that it deleted, a crash in
// between would resurrect the key.
func (d *deadRows) next(rev int64) (first *deadRowQueue) {
	for _, q := range [...]*deadRowQueue{&d.single, &d.bulkDeleted, &d.bulkTombstones} {
		if q.count > 0 && q.frontRemovableAt() <= rev {
			first = q
			rev = q.frontRemovableAt()
		}
	}
	return first
}

// deadRowQueue is a queue of dead rows in ascending order of removableAt. The rows are
// delta-encoded and take about five bytes each.
type deadRowQueue struct {
	chunks          [][]byte
	count           int64
	head            int   // bytes already consumed from the first chunk
	lastIn, lastOut int64 // removableAt of the last row pushed and the last row popped
}

const deadRowChunkBytes = 16 << 10

func (q *deadRowQueue) push(r deadRow) {
	last := len(q.chunks) - 1
	if last < 0 || cap(q.chunks[last])-len(q.chunks[last]) < 3*binary.MaxVarintLen64 {
		q.chunks = append(q.chunks, make([]byte, 0, deadRowChunkBytes))
		last++
	}
	b := binary.AppendUvarint(q.chunks[last], uint64(r.removableAt-q.lastIn))
	b = binary.AppendUvarint(b, uint64(r.removableAt-r.ref.main()))
	b = binary.AppendUvarint(b, uint64(r.ref.sub)<<1&^(2*tombstoneBit)|uint64(r.ref.sub>>31))
	q.chunks[last] = b
	q.lastIn = r.removableAt
	q.count++
}

// pop removes and returns the first row. The queue must not be empty.
func (q *deadRowQueue) pop() rowRef {
	b := q.chunks[0][q.head:]
	step, n := binary.Uvarint(b)
	at := q.lastOut + int64(step)
	age, m := binary.Uvarint(b[n:])
	sub, l := binary.Uvarint(b[n+m:])
	q.lastOut = at
	q.count--
	q.head += n + m + l
	if q.head == len(q.chunks[0]) {
		q.chunks[0] = nil
		q.chunks = q.chunks[1:]
		q.head = 0
	}
	return newRowRef(at-int64(age), int32(sub>>1), sub&1 != 0)
}

func (q *deadRowQueue) frontRemovableAt() int64 {
	step, _ := binary.Uvarint(q.chunks[0][q.head:])
	return q.lastOut + int64(step)
}

// Dead rows are scattered across the database file. If they were removed in the order in which they
// died, each removal would rewrite a leaf page and a branch page. In file order, adjacent rows
// share those pages. A compaction therefore first sorts up to maxDueRuns runs of rows, one run per
// step, and then removes all of them in revision order.
const (
	dueRunLimits  = 16 // length of a run, as a multiple of a step's limit
	maxDueRunRows = 16 << 10
	maxDueRuns    = 64
)

// dueRows holds the dead rows that the current compaction removes next.
type dueRows struct {
	runs     [][]rowRef // each sorted and non-empty
	count    int64
	removing bool // set while the runs are drained; no run is added meanwhile
}

// remove performs one step of the compaction at rev, passes up to maxRows rows to visit, and reports
// whether more remain. A tombstone is never removed before the value that it deleted: the value is
// dequeued first, and the dequeued rows are removed in revision order.
func (d *deadRows) remove(rev int64, limit, maxRows int, visit func(rowRef)) (more bool) {
	due := &d.due
	if !due.removing {
		due.add(d.popUpTo(rev, min(limit*dueRunLimits, maxDueRunRows)))
		if len(due.runs) < maxDueRuns && d.next(rev) != nil {
			return true
		}
	}
	for ; maxRows > 0 && due.count > 0; maxRows-- {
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
