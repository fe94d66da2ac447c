package mvcc

import (
	"slices"
	"unsafe"

	"kvd/internal/base/prefetch"
)

// A deleted key stays in the index until a compaction removes it. The deletion only clears the
// key's live bit in the leaf and updates the counts in the leaf's ancestors.

// toggleLive records that a key in the index was deleted or recreated at revision rev.
func (x *index) toggleLive(e *keyEntry, rev int64) { x.toggleBelow(&x.root, e, rev) }

func (x *index) toggleBelow(place **node, e *keyEntry, rev int64) (added int32) {
	n := x.mutable(place)
	if n.isLeaf() {
		bit := uint64(1) << n.slotOf(refOf(e))
		n.liveBits ^= bit
		added = 1
		if n.liveBits&bit == 0 {
			added = -1
		}
	} else {
		added = x.toggleBelow(&n.children[n.childFor(e.key)], e, rev)
	}
	n.live += added
	n.changed = rev
	return added
}

// slotOf returns the position of an entry in a leaf, or -1. It compares pointers, because comparing
// names would cost a cache miss for each key.
func (n *node) slotOf(entry keyRef) int {
	for i := range n.slots {
		if n.slots[i].load() == entry {
			return i
		}
	}
	return -1
}

// clearEach marks the given sorted entries as deleted at revision rev. It returns the entries that
// were live. The result may overwrite the array behind the keys argument.
func (x *index) clearEach(keys []deletedKey, rev int64) (cleared []deletedKey) {
	if len(keys) == 0 {
		return nil
	}
	c := clearing{index: x, rev: rev, rest: keys, cleared: keys[:0]}
	c.below(&x.root, "")
	if len(c.cleared) < len(keys)/2 {
		return slices.Clone(c.cleared) // otherwise a bulk deletion would keep the whole array alive
	}
	return c.cleared
}

// clearing is the state of clearEach.
type clearing struct {
	index         *index
	rev           int64
	rest, cleared []deletedKey
}

// below clears the leading keys of c.rest that lie in the subtree at *place. end is the subtree's
// exclusive upper bound, or empty if it has none.
func (c *clearing) below(place **node, end string) {
	n := c.index.mutable(place)
	before := len(c.cleared)
	if n.isLeaf() {
		c.inLeaf(n)
	} else if len(c.rest) > int(n.keys)/4 {
		n.prefetchChildren()
	}
	for i := 0; i < len(n.children) && len(c.rest) > 0; i++ {
		if next := c.rest[0].key; n.children[i].slotOf(next) < 0 {
			name := next.entry().key
			if end != "" && name >= end {
				break
			}
			i = n.childFor(name)
		}
		if i < len(n.bounds) {
			c.below(&n.children[i], n.bounds[i])
		} else {
			c.below(&n.children[i], end)
		}
	}
	n.live -= int32(len(c.cleared) - before)
	n.changed = c.rev
}

func (c *clearing) inLeaf(n *node) {
	rest, cleared := c.rest, c.cleared
	for i := 0; i < len(n.slots) && len(rest) > 0; i++ {
		if n.slots[i].load() != rest[0].key {
			continue
		}
		if n.liveBits&(1<<i) != 0 {
			n.liveBits &^= 1 << i
			cleared = append(cleared, rest[0])
		}
		rest = rest[1:]
	}
	if len(rest) == len(c.rest) {
		panic("mvcc: key to delete is missing from its leaf")
	}
	c.rest = rest
	c.cleared = cleared
}

// clearLive marks all keys in span as deleted at revision rev. span must not be a single key.
func (x *index) clearLive(span Span, rev int64) {
	start, end := span.bounds()
	x.clearBelow(&x.root, start, end, rev)
}

func (x *index) clearBelow(place **node, start, end string, rev int64) {
	if (*place).live == 0 {
		return
	}
	n := x.mutable(place)
	from, to := n.between(start, end)
	if n.isLeaf() {
		n.liveBits &^= lowBits(to) &^ lowBits(from)
	}
	for i := from; i < to && !n.isLeaf(); i, start = i+1, "" {
		if i < to-1 {
			x.clearBelow(&n.children[i], start, "", rev)
		} else {
			x.clearBelow(&n.children[i], start, end, rev)
		}
	}
	n.changed = rev
	n.recount()
}

// eachLive visits the live keys in span, in order. span must not be a single key.
func (n *node) eachLive(span Span, visit func(*slot)) {
	n.scan(span, func(whole *node) bool {
		whole.prefetchChildren()
		return whole.live == 0
	}, func(leaf *node, from, to int) bool {
		for i := from; i < to; i++ {
			if leaf.liveBits&(1<<i) != 0 {
				visit(&leaf.slots[i])
			}
		}
		return true
	})
}

// prefetchChildren prefetches the children of n and their slots, so that the cache misses overlap.
func (n *node) prefetchChildren() {
	const slotsInLine = 8
	for _, child := range n.children {
		prefetch.Line(unsafe.Pointer(child))
	}
	for _, child := range n.children {
		for i := 0; i < len(child.slots) && child.live > 0; i += slotsInLine {
			prefetch.Line(unsafe.Pointer(&child.slots[i]))
		}
	}
}
