package mvcc

import (
	"math/bits"
	"slices"
	"sort"
)

const (
	// splitSize is the number of keys or children at which a node is split. node.liveBits must have
	// a bit for each key of a leaf.
	splitSize = 64
	// mergeSize is the size below which a node is merged with a sibling, provided that both fit in
	// one node.
	mergeSize = splitSize / 4
	// spareSlots is the extra capacity that a leaf gets when its slots are copied.
	spareSlots = 4
)

// index is a copy-on-write B+ tree of all keys, including deleted keys that have not been compacted
// yet. It serves range reads and counts; hashIndex serves lookups of single keys.
//
// Ownership: only the writer uses an index. Readers hold the root node that snapshot returned, and
// traverse it without locks.
//
// Every node is in one of two states. It is private if its generation equals the index's; the
// writer then modifies it in place. Otherwise it is shared, because a snapshot may reference it.
// snapshot increments the generation, which makes all nodes shared in constant time. Before the
// writer modifies a shared node, mutable replaces it with a private copy, along the whole path from
// the root. The copy of a leaf keeps using the original's slot array (sharesSlots) until a key is
// inserted or removed. The garbage collector frees old nodes when the last view that references
// them is gone.
//
// The tree is modified when a key is created, deleted or removed by a compaction. Overwriting a key
// does not, because the new record is linked into the existing keyEntry. Copying a path for every
// put would generate garbage on the hottest write path.
//
// Invariants:
//
//   - All leaves are at the same depth, and their slots are sorted by key. A leaf may be empty.
//   - Between operations, every node has fewer than splitSize slots or children.
//   - node.keys and node.live count the keys in the subtree, and none of those keys was created or
//     deleted after node.changed. A count at revision R can therefore use node.live for every
//     subtree with changed <= R.
//   - The set of keys, the counts and the live bits of a shared node never change. Two things may
//     change: a slot can be switched atomically to another representation of the same key (see
//     keyRef), and the writer updates blockBytes, which readers never use.
type index struct {
	root       *node
	generation uint64 // nodes of earlier generations are shared with snapshots
	blockBytes int64  // sum of node.blockBytes

	newest    *keyEntry // the most recently inserted entry
	ascending bool      // in key order, the last inserted key directly follows the previous one
}

// node is a node of the index. It is a leaf if it has no children.
type node struct {
	generation uint64
	keys, live int32 // keys in the subtree, and how many of them are not deleted
	changed    int64 // no key in the subtree was created or deleted after this revision

	slots       []slot // leaf only; sorted by key
	liveBits    uint64 // bit i is set if the key of slots[i] is not deleted
	sharesSlots bool   // a node of a snapshot uses the same slot array
	blockBytes  int32  // size of a leaf's packed block; writer only, updated in place

	children []*node
	bounds   []string // children[i] < bounds[i] <= children[i+1]; copied on write
}

// newIndex builds an index from the given leaves. Each leaf must have at least one key.
func newIndex(level []*node) index {
	firstKeys := make([]string, len(level))
	var blockBytes int64
	for i, leaf := range level {
		blockBytes += int64(leaf.blockBytes)
		firstKeys[i] = leaf.slots[0].load().key()
	}
	for len(level) > 1 {
		var parents []*node
		var parentKeys []string
		for from := 0; from < len(level); from += splitSize - 1 {
			to := min(from+splitSize-1, len(level))
			parent := &node{children: slices.Clone(level[from:to]), bounds: slices.Clone(firstKeys[from+1 : to])}
			parents = append(parents, parent.recount())
			parentKeys = append(parentKeys, firstKeys[from])
		}
		level, firstKeys = parents, parentKeys
	}
	if len(level) == 0 {
		return index{root: &node{}}
	}
	return index{root: level[0], blockBytes: blockBytes}
}

// snapshot returns the root of an immutable version of the tree.
func (x *index) snapshot() *node {
	x.generation++
	return x.root
}

// mutable returns the node at *place for modification. If a snapshot shares the node, mutable first
// replaces it with a copy.
func (x *index) mutable(place **node) *node {
	if n := *place; n.generation != x.generation {
		clone := *n
		clone.generation = x.generation
		clone.children = slices.Clone(n.children)
		clone.sharesSlots = true
		*place = &clone
	}
	return *place
}

// insert adds a key that was created at revision rev.
func (x *index) insert(e *keyEntry, rev int64) {
	root := x.mutable(&x.root)
	x.insertBelow(root, e, rev)
	if root.size() == splitSize {
		right, bound := root.split(x.splitPoint(root))
		x.root = (&node{generation: x.generation, children: []*node{root, right}, bounds: []string{bound}}).recount()
	}
}

func (x *index) insertBelow(n *node, e *keyEntry, rev int64) {
	n.keys++
	n.live++
	n.changed = rev
	if n.isLeaf() {
		i := searchSlots(n.slots, e.key)
		if n.sharesSlots || len(n.slots) == cap(n.slots) {
			n.copySlots()
		}
		x.ascending = i > 0 && n.slots[i-1] == slot(refOf(x.newest))
		x.newest = e
		n.slots = slices.Insert(n.slots, i, slot(refOf(e)))
		n.liveBits = n.liveBits&lowBits(i) | 1<<i | n.liveBits>>i<<(i+1)
		return
	}
	i := n.childFor(e.key)
	child := x.mutable(&n.children[i])
	x.insertBelow(child, e, rev)
	if child.size() == splitSize {
		right, bound := child.split(x.splitPoint(child))
		n.children = slices.Insert(n.children, i+1, right)
		n.bounds = slices.Concat(n.bounds[:i], []string{bound}, n.bounds[i:])
	}
}

// remove removes a deleted key.
func (x *index) remove(e *keyEntry) {
	x.removeBelow(x.mutable(&x.root), e)
	for len(x.root.children) == 1 {
		x.root = x.root.children[0]
	}
}

func (x *index) removeBelow(n *node, e *keyEntry) {
	n.keys--
	if n.isLeaf() {
		if n.sharesSlots {
			n.copySlots()
		}
		i := slices.Index(n.slots, slot(refOf(e)))
		n.slots = slices.Delete(n.slots, i, i+1)
		n.liveBits = n.liveBits&lowBits(i) | n.liveBits>>(i+1)<<i
		x.forgetUnusedBlock(n)
		return
	}
	i := n.childFor(e.key)
	child := x.mutable(&n.children[i])
	x.removeBelow(child, e)
	if child.size() >= mergeSize || len(n.children) == 1 {
		return
	}
	i = max(i-1, 0)
	if right := n.children[i+1]; n.children[i].size()+right.size() < splitSize {
		x.mutable(&n.children[i]).merge(n.bounds[i], right)
		n.children = slices.Delete(n.children, i+1, i+2)
		n.bounds = slices.Concat(n.bounds[:i], n.bounds[i+1:])
	}
}

func (n *node) isLeaf() bool { return n.children == nil }

func (n *node) size() int { return len(n.slots) + len(n.children) }

// childFor returns the position of the child that contains, or would contain, key.
func (n *node) childFor(key string) int {
	return sort.Search(len(n.bounds), func(i int) bool { return n.bounds[i] > key })
}

// leafFor returns the leaf that contains, or would contain, key.
func (n *node) leafFor(key string) *node {
	for !n.isLeaf() {
		n = n.children[n.childFor(key)]
	}
	return n
}

// find returns the slot of key, or nil.
func (n *node) find(key string) *slot {
	n = n.leafFor(key)
	if i := searchSlots(n.slots, key); i < len(n.slots) && n.slots[i].load().compare(key) == 0 {
		return &n.slots[i]
	}
	return nil
}

func lowBits(n int) uint64 { return 1<<n - 1 }

func (n *node) copySlots() {
	n.slots = appendSlots(make([]slot, 0, min(len(n.slots)+spareSlots, splitSize)), n.slots)
	n.sharesSlots = false
}

// recount recomputes the counts of n from its slots or children, and returns n.
func (n *node) recount() *node {
	n.keys = int32(len(n.slots))
	n.live = int32(bits.OnesCount64(n.liveBits))
	for _, child := range n.children {
		n.keys += child.keys
		n.live += child.live
		n.changed = max(n.changed, child.changed)
	}
	return n
}

// splitPoint returns how many keys or children remain in a full node when it is split. If keys
// arrive in ascending order, an even split would leave every leaf half empty, and that would cost
// four more bytes per key.
func (x *index) splitPoint(n *node) int {
	if n.isLeaf() && x.ascending {
		return min(max(n.slotOf(refOf(x.newest))+1, splitSize/2), splitSize-spareSlots)
	}
	return splitSize / 2
}

// split leaves the given number of keys or children in n, and moves the rest into a new node. It
// returns the new node and its lower bound.
func (n *node) split(keep int) (right *node, bound string) {
	right = &node{generation: n.generation}
	if n.isLeaf() {
		bound = n.slots[keep].load().key()
		right.changed = n.changed
		n.slots, right.slots = slices.Clone(n.slots[:keep]), slices.Clone(n.slots[keep:])
		n.liveBits, right.liveBits = n.liveBits&lowBits(keep), n.liveBits>>keep
		n.splitBlockBytes(right)
	} else {
		bound = n.bounds[keep-1]
		n.children, right.children = slices.Clone(n.children[:keep]), slices.Clone(n.children[keep:])
		n.bounds, right.bounds = slices.Clone(n.bounds[:keep-1]), slices.Clone(n.bounds[keep:])
	}
	n.recount()
	return right.recount(), bound
}

// merge appends the contents of the right sibling to n.
func (n *node) merge(bound string, right *node) {
	if n.isLeaf() {
		n.blockBytes += right.blockBytes
		n.liveBits |= right.liveBits << len(n.slots)
		n.slots = appendSlots(appendSlots(make([]slot, 0, n.size()+right.size()), n.slots), right.slots)
		n.sharesSlots = false
	} else {
		n.children = slices.Concat(n.children, right.children)
		n.bounds = slices.Concat(n.bounds, []string{bound}, right.bounds)
	}
	n.changed = max(n.changed, right.changed)
	n.recount()
}

// scan visits the keys in span leaf by leaf, as leaf.slots[from:to], until visit returns false.
// span must not be a single key. If skip is not nil, scan first calls it for each node that lies
// entirely within span, and omits that subtree if skip returns true.
func (n *node) scan(span Span, skip func(*node) bool, visit func(leaf *node, from, to int) bool) {
	start, end := span.bounds()
	n.scanBetween(start, end, skip, visit)
}

// scanBetween is like scan, for the keys in [start, end). An empty start or end means unbounded.
func (n *node) scanBetween(start, end string, skip func(*node) bool, visit func(leaf *node, from, to int) bool) bool {
	if start == "" && end == "" && skip != nil && skip(n) {
		return true
	}
	from, to := n.between(start, end)
	if n.isLeaf() {
		return from == to || visit(n, from, to)
	}
	for i := from; i < to-1; i++ {
		if !n.children[i].scanBetween(start, "", skip, visit) {
			return false
		}
		start = ""
	}
	return from >= to || n.children[to-1].scanBetween(start, end, skip, visit)
}

// between returns the range of slots or children that covers the keys in [start, end). An empty
// start or end means unbounded.
func (n *node) between(start, end string) (from, to int) {
	to = n.size()
	if n.isLeaf() {
		if start != "" {
			from = searchSlots(n.slots, start)
		}
		if end != "" {
			to = from + searchSlots(n.slots[from:], end)
		}
		return from, to
	}
	if start != "" {
		from = n.childFor(start)
	}
	if end != "" {
		to = n.childFor(end) + 1
	}
	return from, to
}

// liveIn returns how many of the leaf's slots[from:to] are not deleted.
func (n *node) liveIn(from, to int) int { return bits.OnesCount64(n.liveBits & lowBits(to) >> from) }

// count returns the number of keys in span and how many of them are live. span must not be a single
// key.
func (n *node) count(span Span) (keys, live int) {
	n.scan(span, func(whole *node) bool {
		keys += int(whole.keys)
		live += int(whole.live)
		return true
	}, func(leaf *node, from, to int) bool {
		keys += to - from
		live += leaf.liveIn(from, to)
		return true
	})
	return keys, live
}
