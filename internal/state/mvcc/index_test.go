package mvcc

import (
	"fmt"
	"hash/maphash"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// plainKey is a key of an index, kept in a sorted slice.
type plainKey struct {
	entry   *keyEntry
	live    bool
	changed int64
}

// checkNode compares a subtree with a prefix of keys, and returns the remaining keys and the
// subtree's height.
func checkNode(t *testing.T, n *node, keys []plainKey) (rest []plainKey, height int) {
	t.Helper()
	rest = keys[len(n.slots):]
	for i := range n.slots {
		if e := n.slots[i].read(); e != keys[i].entry || keys[i].live != (n.liveBits&(1<<i) != 0) {
			t.Fatalf("entry %s with bits %b, want %+v", e.key, n.liveBits, keys[i])
		}
	}
	for i, child := range n.children {
		if at := len(keys) - len(rest); i > 0 && (at > 0 && keys[at-1].entry.key >= n.bounds[i-1] || len(rest) > 0 && rest[0].entry.key < n.bounds[i-1]) {
			t.Fatalf("bound %s does not separate its children", n.bounds[i-1])
		}
		var below int
		if rest, below = checkNode(t, child, rest); i > 0 && below+1 != height {
			t.Fatal("leaves at different depths")
		}
		height = below + 1
	}
	own, live := keys[:len(keys)-len(rest)], 0
	for _, k := range own {
		if k.changed > n.changed {
			t.Fatalf("%s changed at %d, its node at %d", k.entry.key, k.changed, n.changed)
		}
		if k.live {
			live++
		}
	}
	if int(n.keys) != len(own) || int(n.live) != live || n.size() >= splitSize {
		t.Fatalf("node of size %d counts %d keys, %d live; want %d, %d", n.size(), n.keys, n.live, len(own), live)
	}
	return rest, height
}

func checkIndex(t *testing.T, r *rand.Rand, root *node, keys []plainKey) (height int) {
	t.Helper()
	rest, height := checkNode(t, root, keys)
	if len(rest) > 0 {
		t.Fatalf("%d keys are missing", len(rest))
	}
	for i := range 10 {
		span := Span{Key: []byte(randomName(r)), End: []byte(randomName(r))}
		if i == 0 {
			span.End = []byte{0}
		}
		var all, live, walked, walkedLive []*keyEntry
		for _, k := range keys {
			if span.containsString(k.entry.key) {
				if all = append(all, k.entry); k.live {
					live = append(live, k.entry)
				}
			}
		}
		walk(root, nil, span, func(e *keyEntry) bool { walked = append(walked, e); return true })
		root.eachLive(span, func(s *slot) { walkedLive = append(walkedLive, s.read()) })
		n, nLive := root.count(span)
		if n != len(all) || nLive != len(live) || !slices.Equal(walked, all) || !slices.Equal(walkedLive, live) {
			t.Fatalf("%q: %d keys, %d live, %d walked; want %d, %d live", span, n, nLive, len(walked), len(all), len(live))
		}
	}
	return height
}

func randomName(r *rand.Rand) string { return fmt.Sprintf("%05d", r.IntN(30_000)) }

func TestIndexAndItsSnapshotsMatchASortedList(t *testing.T) {
	testkit.Slow(t)
	t.Parallel()
	r := rand.New(rand.NewPCG(testkit.FirstSeed(), 2))
	var keys []plainKey
	loaded := partBuilder{seed: maphash.MakeSeed()}
	for i := range r.IntN(5000) {
		loaded.addRow(&row{key: fmt.Sprintf("%05d", 5*i), create: 1, ref: newRowRef(1, int32(i), i%3 == 0)})
	}
	part := loaded.finish()
	for i, e := range part.entries {
		keys = append(keys, plainKey{e, i%3 != 0, 1})
	}
	x, rev, highest := newIndex(part.leaves), int64(1), 0
	insert := func() {
		e := &keyEntry{key: randomName(r)}
		if i, found := slices.BinarySearchFunc(keys, e.key, func(k plainKey, key string) int { return strings.Compare(k.entry.key, key) }); !found {
			rev++
			x.insert(e, rev)
			keys = slices.Insert(keys, i, plainKey{e, true, rev})
		}
	}
	toggle := func() {
		k := &keys[r.IntN(len(keys))]
		rev++
		k.live, k.changed = !k.live, rev
		x.toggleLive(k.entry, rev)
	}
	clearEach := func() {
		var named, live []deletedKey
		rev++
		for i, step, n := r.IntN(len(keys)), 1+r.IntN(1<<r.IntN(9)), r.IntN(1<<r.IntN(13)); i < len(keys) && len(named) <= n; i += step {
			if named = append(named, deletedKey{key: refOf(keys[i].entry)}); keys[i].live {
				keys[i].live, keys[i].changed, live = false, rev, append(live, named[len(named)-1])
			}
		}
		if got := x.clearEach(named, rev); !slices.Equal(got, live) {
			t.Fatalf("%d keys were cleared, and %d were live", len(got), len(live))
		}
	}
	clearSpan := func() {
		span := Span{Key: []byte(randomName(r)), End: []byte(randomName(r))}
		rev++
		for i := range keys {
			if keys[i].live && span.containsString(keys[i].entry.key) {
				keys[i].live, keys[i].changed = false, rev
			}
		}
		x.clearLive(span, rev)
	}
	remove := func(i int) {
		if keys[i].live {
			x.toggleLive(keys[i].entry, rev)
		}
		x.remove(keys[i].entry)
		keys = slices.Delete(keys, i, i+1)
	}
	for round := 0; round < 30 || len(keys) > 0; round++ {
		snapshot, before := x.snapshot(), slices.Clone(keys)
		for range 300 {
			if round < 30 || r.IntN(10) == 0 {
				insert()
			}
			if len(keys) > 0 && r.IntN(30) == 0 {
				toggle()
				clearEach()
			}
			if round >= 30 && len(keys) > 0 { // at random, or from the front
				remove(r.IntN(len(keys)) * (round % 2))
			}
		}
		if round%4 == 0 {
			clearSpan()
		}
		highest = max(highest, checkIndex(t, r, x.root, keys))
		checkIndex(t, r, snapshot, before)
	}
	if highest < 2 || !x.root.isLeaf() {
		t.Errorf("the height was at most %d; the empty tree has %d children", highest, len(x.root.children))
	}
}

func TestAscendingKeysFillTheirLeaves(t *testing.T) {
	x, keys := newIndex(nil), make([]plainKey, 20_000)
	for _, first := range []int{15_000, 0, 10_000, 5000} { // at the end, at the beginning, and between others
		for i := first; i < first+5000; i++ {
			keys[i] = plainKey{entry: &keyEntry{key: fmt.Sprintf("%05d", i)}, live: true}
			x.insert(keys[i].entry, 1)
		}
	}
	checkNode(t, x.root, keys)
	leaves := 0
	x.root.scan(AllKeys(), nil, func(*node, int, int) bool {
		leaves++
		return true
	})
	if each := len(keys) / leaves; each < splitSize*9/10 {
		t.Errorf("a leaf has %d keys of %d", each, splitSize)
	}
}

func TestInMemoryOrderYieldsEachKeyOnceGroupedByPage(t *testing.T) {
	for _, n := range []int{0, 1, 70, 2*orderedKeys + 1} {
		entries, keys := make([]keyEntry, n), make([]deletedKey, n)
		for i, at := range rand.New(rand.NewPCG(1, 2)).Perm(n) {
			keys[i].key = refOf(&entries[at])
		}
		seen, page, visits, pages := &record{}, uintptr(0), 0, 0
		for k := range inMemoryOrder(keys) {
			if k.before == seen {
				t.Fatalf("one of %d keys comes twice", n)
			}
			if now := uintptr(k.key.p) >> pageShift; now != page {
				page, pages = now, pages+1
			}
			k.before, visits = seen, visits+1
		}
		if visits != n || pages > 2+n/50 {
			t.Errorf("%d visits to %d keys, which change the page %d times", visits, n, pages)
		}
	}
}
