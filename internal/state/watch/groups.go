package watch

import (
	"math/rand/v2"
	"strings"

	"kvd/internal/state/mvcc"
)

// group holds watchers that want the same events, so that each event is matched and
// encoded once for all of them. It is kept small, because a million keys may each have a group.
type group struct {
	key               string
	noPuts, noDeletes bool
	prevKV            bool
	watchers          []*Watcher
	first             [1]*Watcher // saves an allocation while watchers has one element
	matched           []int32     // indexes of the matching events that are being delivered

	sameKey   *group // next group that watches the same single key
	*interval        // nil for a single key
}

// interval holds the extra fields of a group that watches a key range. They make the group a node
// of the tree in groupIndex.
type interval struct {
	end     string // "" if openEnd
	openEnd bool   // the range has no upper end

	left, right *group
	priority    uint32
	maxEnd      string // largest end in this subtree
	maxEndOpen  bool   // some range in this subtree has no upper end
}

// span returns the group's key range. The group must have a watcher.
func (g *group) span() mvcc.Span { return g.watchers[0].spec.Span }

func (g *group) wants(e *mvcc.Event) bool {
	return e.Delete() && !g.noDeletes || !e.Delete() && !g.noPuts
}

// compare defines a total order on range groups, primarily by start key.
func (g *group) compare(o *group) int {
	if d := strings.Compare(g.key, o.key); d != 0 {
		return d
	}
	if d := strings.Compare(g.end, o.end); d != 0 {
		return d
	}
	return g.flags() - o.flags()
}

func (g *group) flags() int {
	n := 0
	for i, b := range [...]bool{g.interval != nil && g.openEnd, g.noPuts, g.noDeletes, g.prevKV} {
		if b {
			n |= 1 << i
		}
	}
	return n
}

// groupIndex finds the groups whose range contains a key. Single-key groups are in a map. Range
// groups are in an interval tree: a treap ordered by start key, in which each node stores the
// largest end key in its subtree.
type groupIndex struct {
	singles map[string]*group // head of the sameKey list for each key
	ranges  *group            // root of the tree
}

func newGroupIndex() groupIndex { return groupIndex{singles: map[string]*group{}} }

// group returns the group for a spec, creating it if necessary.
func (x *groupIndex) group(s *Spec) *group {
	want := &group{key: string(s.Span.Key), noPuts: s.NoPuts, noDeletes: s.NoDeletes, prevKV: s.PrevKV}
	want.watchers = want.first[:0]
	if s.Span.Single() {
		want.sameKey = x.singles[want.key]
		for g := want.sameKey; g != nil; g = g.sameKey {
			if g.flags() == want.flags() {
				return g
			}
		}
		x.singles[want.key] = want
		return want
	}
	want.interval = &interval{openEnd: s.Span.Open()}
	if !want.openEnd {
		want.end = string(s.Span.End)
	}
	for g := x.ranges; g != nil; {
		switch d := want.compare(g); {
		case d == 0:
			return g
		case d < 0:
			g = g.left
		default:
			g = g.right
		}
	}
	want.priority = rand.Uint32()
	x.ranges = insertNode(x.ranges, want)
	return want
}

func (x *groupIndex) empty() bool { return len(x.singles) == 0 && x.ranges == nil }

func (x *groupIndex) remove(g *group) {
	if g.interval != nil {
		x.ranges = removeNode(x.ranges, g)
		return
	}
	switch before := x.singles[g.key]; {
	case before != g:
		for before.sameKey != g {
			before = before.sameKey
		}
		before.sameKey = g.sameKey
	case g.sameKey != nil:
		x.singles[g.key] = g.sameKey
	default:
		delete(x.singles, g.key)
	}
	if len(x.singles) == 0 {
		x.singles = map[string]*group{} // release the memory: a Go map never shrinks
	}
}

// contains reports whether any group's range contains key.
func (x *groupIndex) contains(key string) bool {
	for g := x.ranges; g.reachesPast(key); {
		switch {
		case g.key > key:
			g = g.left
		case g.openEnd || key < g.end || g.left.reachesPast(key): // the ranges on the left start even earlier
			return true
		default:
			g = g.right
		}
	}
	return x.singles[key] != nil
}

// reachesPast reports whether any range of the subtree ends after key.
func (g *group) reachesPast(key string) bool { return g != nil && (g.maxEndOpen || g.maxEnd > key) }

// visit calls f with every group whose range contains key.
func (x *groupIndex) visit(key string, f func(*group)) {
	x.visitSingles(key, f)
	x.ranges.visit(key, key, f)
}

func (x *groupIndex) visitSingles(key string, f func(*group)) {
	for g := x.singles[key]; g != nil; g = g.sameKey {
		f(g)
	}
}

// visitBulk calls f once with every group whose range contains a key of a bulk deletion.
func (x *groupIndex) visitBulk(e *mvcc.Event, f func(*group)) {
	ifTouched := func(g *group) {
		if e.Touches(g.span()) {
			f(g)
		}
	}
	x.ranges.visit(e.Key(), e.LastKey(), ifTouched)
	if len(x.singles) < e.Len() {
		for key := range x.singles {
			x.visitSingles(key, ifTouched)
		}
		return
	}
	for single := range e.Within(mvcc.AllKeys()) {
		x.visitSingles(single.Key(), f)
	}
}

// visit calls f with every group of the subtree whose range overlaps first <= key <= last.
func (g *group) visit(first, last string, f func(*group)) {
	if !g.reachesPast(first) {
		return
	}
	g.left.visit(first, last, f)
	if g.key > last {
		return // the ranges in the right subtree start even later
	}
	if g.openEnd || first < g.end {
		f(g)
	}
	g.right.visit(first, last, f)
}

func (x *groupIndex) all() []*group {
	var all []*group
	for _, g := range x.singles {
		for ; g != nil; g = g.sameKey {
			all = append(all, g)
		}
	}
	var walk func(*group)
	walk = func(g *group) {
		if g != nil {
			walk(g.left)
			all = append(all, g)
			walk(g.right)
		}
	}
	walk(x.ranges)
	return all
}

func insertNode(root, g *group) *group {
	if root == nil {
		return g.updateMaxEnd()
	}
	if g.priority > root.priority {
		g.left, g.right = splitTree(root, g)
		return g.updateMaxEnd()
	}
	if g.compare(root) < 0 {
		root.left = insertNode(root.left, g)
	} else {
		root.right = insertNode(root.right, g)
	}
	return root.updateMaxEnd()
}

// splitTree divides a subtree into the groups before g and the groups after it.
func splitTree(root, g *group) (before, after *group) {
	if root == nil {
		return nil, nil
	}
	if g.compare(root) < 0 {
		before, root.left = splitTree(root.left, g)
		return before, root.updateMaxEnd()
	}
	root.right, after = splitTree(root.right, g)
	return root.updateMaxEnd(), after
}

func removeNode(root, g *group) *group {
	switch d := g.compare(root); {
	case d == 0:
		return mergeTrees(root.left, root.right)
	case d < 0:
		root.left = removeNode(root.left, g)
	default:
		root.right = removeNode(root.right, g)
	}
	return root.updateMaxEnd()
}

func mergeTrees(a, b *group) *group {
	switch {
	case a == nil:
		return b
	case b == nil:
		return a
	case a.priority > b.priority:
		a.right = mergeTrees(a.right, b)
		return a.updateMaxEnd()
	default:
		b.left = mergeTrees(a, b.left)
		return b.updateMaxEnd()
	}
}

// updateMaxEnd recomputes the furthest end from the node and its children.
func (g *group) updateMaxEnd() *group {
	g.maxEnd = g.end
	g.maxEndOpen = g.openEnd
	for _, child := range [...]*group{g.left, g.right} {
		if child != nil {
			g.maxEnd = max(g.maxEnd, child.maxEnd)
			g.maxEndOpen = g.maxEndOpen || child.maxEndOpen
		}
	}
	return g
}
