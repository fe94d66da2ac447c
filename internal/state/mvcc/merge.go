package mvcc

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
