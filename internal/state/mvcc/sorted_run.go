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

// rowSorter sorts rows by key. The rows must initially be in revision order.
type rowSorter struct {
	rows  []row
	items []sortItem
}

// sortItem represents a row during sorting. It is small and contains no pointers for the garbage
// collector to scan.
type sortItem struct {
	prefix uint64 // the eight bytes of the key that are currently compared
	row    uint32
	left   uint8 // remaining length of the key, starting at prefix; capped at 9
}

// sortedByKey returns the rows in key order. Rows with equal keys stay in revision order.
func (s *rowSorter) sortedByKey() []sortItem {
	items := s.items[:0]
	for i := range s.rows {
		items = append(items, sortItem{row: uint32(i)})
	}
	s.items = items
	s.sort(items, 0)
	return items
}

// sort sorts rows whose keys share their first depth bytes. It compares eight bytes at a time and
// skips the bytes that all keys have in common. Keys often have long common prefixes, which a plain
// string comparison would reread every time.
func (s *rowSorter) sort(items []sortItem, depth int) {
	if len(items) < 2 {
		return
	}
	depth += s.commonPrefix(items, depth)
	for i := range items {
		items[i].setPrefix(s.rows[items[i].row].key[depth:])
	}
	slices.SortFunc(items, sortItem.compare)
	for len(items) > 0 {
		same := 1
		for same < len(items) && items[same].samePrefix(items[0]) {
			same++
		}
		if items[0].left > 8 {
			s.sort(items[:same], depth+8)
		}
		items = items[same:]
	}
}

// commonPrefix returns the number of bytes that all keys have in common after the first depth
// bytes.
func (s *rowSorter) commonPrefix(items []sortItem, depth int) int {
	first := s.rows[items[0].row].key[depth:]
	for _, p := range items[1:] {
		if key := s.rows[p.row].key[depth:]; !strings.HasPrefix(key, first) {
			first = first[:commonPrefix(first, key)]
		}
	}
	return len(first)
}

// setPrefix loads the next bytes to compare from rest, the remainder of the key.
func (s *sortItem) setPrefix(rest string) {
	s.left = uint8(min(len(rest), 9))
	if len(rest) >= 8 {
		s.prefix = binary.BigEndian.Uint64([]byte(rest[:8]))
		return
	}
	var b [8]byte
	copy(b[:], rest)
	s.prefix = binary.BigEndian.Uint64(b[:])
}

func (s sortItem) compare(o sortItem) int {
	switch {
	case s.prefix < o.prefix:
		return -1
	case s.prefix > o.prefix:
		return 1
	case s.left != o.left:
		return int(s.left) - int(o.left)
	default:
		return int(s.row) - int(o.row)
	}
}

func (s sortItem) samePrefix(o sortItem) bool { return s.prefix == o.prefix && s.left == o.left }

// loserTree merges sorted runs with a tournament tree. Each node stores the run that lost the match
// at that node, so only the matches of the last winner need to be replayed. With offset-value
// coding, most matches compare two integers instead of two keys.
type loserTree struct {
	cursors []*runCursor // in revision order
	losers  []contestant // node i has children 2i and 2i+1; the cursors are numbered after the nodes
}

// contestant is a cursor together with the offset-value code of its key. The code is relative to
// the key that beat this contestant or, if none did, to the last winner.
type contestant struct {
	cursor int32
	code   int64 // if two codes have the same base key, the greater code means the smaller key
}

// exhausted is the code of a cursor that has no more rows.
const exhausted = -1

// codeOf returns the code of key relative to a base key. The base key is at most key, and shared is
// the length of their common prefix.
func codeOf(key string, shared int) int64 {
	next := int64(-1)
	if shared < len(key) {
		next = int64(key[shared])
	}
	return int64(shared)<<9 + 255 - next
}

// play compares two contestants. It returns the winner, and the loser with its code made relative
// to the winner.
func (t *loserTree) play(a, b contestant) (winner, loser contestant) {
	if a.code == b.code && a.code != exhausted {
		return t.compareKeys(a, b)
	}
	if a.code < b.code {
		a, b = b, a
	}
	return a, b
}

func (t *loserTree) compareKeys(a, b contestant) (winner, loser contestant) {
	x := t.cursors[a.cursor].row.key
	y := t.cursors[b.cursor].row.key
	shared := int(a.code >> 9)
	shared += commonPrefix(x[shared:], y[shared:])
	codeA := codeOf(x, shared)
	codeB := codeOf(y, shared)
	if codeA > codeB || codeA == codeB && a.cursor < b.cursor {
		return a, contestant{b.cursor, codeB}
	}
	return b, contestant{a.cursor, codeA}
}

// build plays all matches below a node, and returns the winner.
func (t *loserTree) build(node int) (winner contestant) {
	if i := node - len(t.cursors); i >= 0 {
		return contestant{int32(i), codeOf(t.cursors[i].row.key, 0)}
	}
	winner, t.losers[node] = t.play(t.build(2*node), t.build(2*node+1))
	return winner
}

// advance moves the cursor of the last winner, and returns the next winner.
func (t *loserTree) advance(winner contestant) contestant {
	winner.code = exhausted
	if c := t.cursors[winner.cursor]; c.next() {
		winner.code = codeOf(c.row.key, c.shared)
	}
	for node := (int(winner.cursor) + len(t.cursors)) / 2; node > 0; node /= 2 {
		winner, t.losers[node] = t.play(winner, t.losers[node])
	}
	return winner
}

// mergeRuns visits the rows whose keys are in [from, to), sorted by key and then by revision. An
// empty upper bound means that the range is unbounded. The runs must be in revision order.
func mergeRuns(runs []sortedRun, from, to string, visit func(*row)) {
	var t loserTree
	for i := range runs {
		if c := runs[i].seek(from); c != nil {
			t.cursors = append(t.cursors, c)
		}
	}
	t.losers = make([]contestant, len(t.cursors))
	if len(t.cursors) == 0 {
		return
	}
	for winner := t.build(1); winner.code != exhausted; winner = t.advance(winner) {
		r := &t.cursors[winner.cursor].row
		if to != "" && r.key >= to {
			return
		}
		visit(r)
	}
}
