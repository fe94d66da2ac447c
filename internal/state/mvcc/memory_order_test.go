package mvcc

import (
	"math/rand/v2"
	"testing"
)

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
