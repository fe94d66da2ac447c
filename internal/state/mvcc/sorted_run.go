package mvcc

import (
	"encoding/binary"
	"slices"
	"sort"
	"strings"
	"unsafe"

	"kvd/internal/base/prefetch"
)

const (
	// These limits keep a run small enough to be sorted in the CPU cache.
	runRows     = 16 << 10
	runKeyBytes = 4 << 20
	// markRows is the number of rows between two seek points in a run.
	markRows = 512
)

// sortedRun holds the rows of a range of revisions, sorted by key and then by revision. The keys
// are prefix-compressed and the numbers are varints, so a run takes about a tenth of the memory of
// a []row.
type sortedRun struct {
	data  []byte
	rows  int
	marks []runMark
}

// runMark is a seek point: a row at which decoding can start.
type runMark struct {
	key    string
	offset int
}

// runWriter builds sorted runs from rows that arrive in revision order.
type runWriter struct {
	runs   []sortedRun
	sorter rowSorter
	keys   keyBuffer
	run    runEncoder
}

// add adds a row. It copies the row's key.
func (w *runWriter) add(r row) {
	r.key = w.keys.add("", r.key)
	w.sorter.rows = append(w.sorter.rows, r)
	if len(w.sorter.rows) == runRows || len(w.keys) >= runKeyBytes {
		w.flush()
	}
}

// flush ends the run that is being collected.
func (w *runWriter) flush() {
	if len(w.sorter.rows) == 0 {
		return
	}
	rows := w.sorter.rows
	items := w.sorter.sortedByKey()
	for i, item := range items {
		prefetch.Ends(unsafe.Pointer(&rows[items[min(i+2*prefetchDistance, len(items)-1)].row]), int(unsafe.Sizeof(row{})))
		upcoming := rows[items[min(i+prefetchDistance, len(items)-1)].row].key
		prefetch.Ends(unsafe.Pointer(unsafe.StringData(upcoming)), len(upcoming))
		w.run.add(&rows[item.row])
	}
	run := w.run.finish()
	run.data = slices.Clone(run.data)
	w.runs = append(w.runs, run)
	w.sorter.rows = w.sorter.rows[:0]
	w.keys = w.keys[:0]
}

// runEncoder encodes a run from rows that are sorted by key and then by revision.
type runEncoder struct {
	sortedRun
	last []byte // the previous key
}

func (e *runEncoder) add(r *row) {
	if e.rows%markRows == 0 {
		e.marks = append(e.marks, runMark{strings.Clone(r.key), len(e.data)})
	}
	shared := commonPrefix(stringOf(e.last), r.key)
	out := appendString(binary.AppendUvarint(e.data, uint64(shared)), r.key[shared:])
	sub := int64(r.ref.sub<<1 | r.ref.sub>>31) // move the tombstone bit to the lowest position
	for _, n := range [...]int64{r.ref.main(), sub, r.ref.main() - r.create, r.version, r.lease, int64(r.kvSize)} {
		out = binary.AppendUvarint(out, uint64(n))
	}
	e.data = out
	e.last = append(e.last[:shared], r.key[shared:]...)
	e.rows++
}

// finish returns the run, whose data is valid until the next add.
func (e *runEncoder) finish() sortedRun {
	run := e.sortedRun
	run.data = append(run.data, 0) // the extra byte keeps a blockReader inside the allocation
	e.sortedRun = sortedRun{data: run.data[:0]}
	e.last = e.last[:0]
	return run
}

// runCursor iterates over the rows of a run. row.key is valid only until the cursor advances.
type runCursor struct {
	row    row
	key    []byte
	at     blockReader
	left   int // rows after the current one
	shared int // length of the prefix shared with the previous row's key
}

// seek returns a cursor at the first row whose key is not less than the given key, or nil if there
// is none.
func (r *sortedRun) seek(from string) *runCursor {
	i := max(sort.Search(len(r.marks), func(i int) bool { return r.marks[i].key >= from })-1, 0)
	c := &runCursor{at: blockReader{unsafe.Pointer(&r.data[r.marks[i].offset])}, left: r.rows - i*markRows, key: []byte(r.marks[i].key)}
	for c.next() {
		if c.row.key >= from {
			return c
		}
	}
	return nil
}

func (c *runCursor) next() bool {
	if c.left == 0 {
		return false
	}
	c.left--
	r := c.at
	c.shared = int(r.number())
	c.key = append(c.key[:c.shared], r.string()...)
	main := r.number()
	sub := r.number()
	c.row.key = stringOf(c.key)
	c.row.ref = newRowRef(main, int32(sub>>1), sub&1 != 0)
	c.row.create = main - r.number()
	c.row.version = r.number()
	c.row.lease = r.number()
	c.row.kvSize = uint32(r.number())
	c.at = r
	return true
}

// splitKeys divides the keys into at most n ranges with about the same number of rows, and returns
// the first key of each range.
func splitKeys(runs []sortedRun, n int) []string {
	samples := []string{""}
	for _, run := range runs {
		for _, mark := range run.marks {
			samples = append(samples, mark.key)
		}
	}
	slices.Sort(samples)
	firsts := make([]string, n)
	for i := range firsts {
		firsts[i] = samples[i*len(samples)/n]
	}
	return slices.Compact(firsts)
}
