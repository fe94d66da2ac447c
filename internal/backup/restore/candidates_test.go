package restore

import (
	"cmp"
	"fmt"
	"slices"
	"testing"
	"time"
)

// deletions returns steps that each delete the given number of keys. They are every seconds apart,
// starting at second from and ending before until. A step's revision equals its second.
func deletions(keys, from, until, every int) (all []step) {
	for s := from; s < until; s += every {
		at := time.Date(2026, 12, 20, 10, 0, 0, 0, time.UTC).Add(time.Duration(s) * time.Second)
		all = append(all, step{Match: Match{Revision: int64(s), First: at, Last: at, Changes: keys}})
	}
	return all
}

// atOnce returns a step in which a single revision deletes many keys.
func atOnce(keys, second int) []step {
	one := deletions(keys, second, second+1, 1)
	one[0].atomic = true
	return one
}

func TestMassDeletionIsDistinguishedFromOrdinaryDeletions(t *testing.T) {
	for name, c := range map[string]struct {
		steps [][]step
		want  string // second and keys of each candidate, the newest first
	}{
		"one revision among others": {
			[][]step{deletions(1, 0, 600, 3), atOnce(3000, 301)}, "[306:98 *301:3001 0:101]",
		},
		"one by one among others, from the second in which it began": {
			[][]step{deletions(1, 0, 298, 3), deletions(2, 300, 301, 1), deletions(50, 301, 361, 1), deletions(1, 365, 600, 5)}, "[365:47 *300:3002 0:100]",
		},
		"one by one in a busy prefix": {
			[][]step{deletions(20, 0, 300, 1), deletions(90, 300, 360, 1), deletions(20, 360, 600, 1)}, "[360:4800 *299:5420 0:5980]",
		},
		"slowly one by one, and an ordinary one later": {
			[][]step{deletions(1, 100, 200, 1), deletions(1, 500, 501, 1)}, "[500:1 *100:100]",
		},
		"one by one all the time, with a second that has more": {
			[][]step{deletions(50, 0, 300, 1), deletions(90, 300, 301, 1), deletions(50, 301, 600, 1)}, "[*0:30040]",
		},
		"leases that end in heaps, before and after": {
			[][]step{atOnce(20, 240), atOnce(20, 270), atOnce(3000, 290), atOnce(20, 300), atOnce(20, 330)}, "[300:40 *290:3000 240:40]",
		},
		"two commands, one after the other": {
			[][]step{atOnce(500, 100), deletions(1, 110, 111, 1), atOnce(700, 120)}, "[110:1 *100:1200]",
		},
		"two accidents": {
			[][]step{atOnce(3000, 100), atOnce(400, 500)}, "[*500:400 100:3000]",
		},
		"ordinary ones alone": {
			[][]step{deletions(1, 0, 1, 1), deletions(2, 400, 461, 30)}, "[*400:6 0:1]",
		},
	} {
		steps := slices.Concat(c.steps...)
		slices.SortStableFunc(steps, func(a, b step) int { return cmp.Compare(a.Revision, b.Revision) })
		found := candidatesOf(steps, 10*time.Minute)
		var got []string
		for _, f := range found.All {
			got = append(got, fmt.Sprintf("%d:%d", f.Revision, f.Changes))
		}
		if got[found.Chosen] = "*" + got[found.Chosen]; fmt.Sprint(got) != c.want {
			t.Errorf("%s: %v, want %s", name, got, c.want)
		}
	}
}
