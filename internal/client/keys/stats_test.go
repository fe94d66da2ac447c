package keys

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"kvd/internal/testkit"
)

func TestCountersAreExactBelowCapacity(t *testing.T) {
	s := newCounters(3, byBytes)
	for i, p := range []string{"a", "b", "c", "a", "b", "a"} {
		s.add(p, 1, int64(i))
	}
	if got := fmt.Sprint(s.Top(2)); got != "[{a 3 8} {b 2 5}]" || s.Sum.Count != 6 {
		t.Errorf("%s of %d", got, s.Sum.Count)
	}
}

// With n counters, a prefix that has more than 1/n of the total is never lost, and no counter
// underestimates.
func TestLargePrefixesAreNeverLost(t *testing.T) {
	seed := testkit.Seed(t)
	r := rand.New(rand.NewPCG(seed, 0))
	const counters = 20
	s, exact, sum := newCounters(counters, byCount), map[string]int64{}, int64(0)
	for range 50_000 {
		p := fmt.Sprint("small", r.IntN(5000))
		if r.IntN(4) == 0 {
			p = fmt.Sprint("large", r.IntN(3))
		}
		s.add(p, 1, 10)
		exact[p]++
		sum++
	}
	if len(s.byPrefix) != counters || len(s.heap) != counters {
		t.Errorf("%d counters, %d in the heap, not %d", len(s.byPrefix), len(s.heap), counters)
	}
	for p, n := range exact {
		if c := s.byPrefix[p]; n > sum/counters && c == nil {
			t.Errorf("%s, seen %d times of %d, is lost", p, n, sum)
		} else if c != nil && c.Count < n {
			t.Errorf("%s: %d counted, there were %d", p, c.Count, n)
		}
	}
	for i, c := range s.heap {
		if c.at != i || s.byPrefix[c.Prefix] != c {
			t.Errorf("%v is at %d of the heap", c, i)
		}
	}
}

func TestKeysAreCountedUnderTheirPrefix(t *testing.T) {
	for _, c := range []struct {
		o         StatsOptions
		key, want string
	}{
		{StatsOptions{Separator: "/", Depth: 2}, "/registry/pods/default/web", "/registry/pods/"},
		{StatsOptions{Separator: "/", Depth: 1}, "/registry/pods/default/web", "/registry/"},
		{StatsOptions{Separator: "/", Depth: 2}, "config/a", "config/"},
		{StatsOptions{Separator: "/", Depth: 2}, "single", ""},
		{StatsOptions{Separator: "/", Depth: 2}, "", ""},
		{StatsOptions{Separator: "/", Depth: 1, Prefix: "/registry/"}, "/registry/pods/default/web", "/registry/pods/"},
		{StatsOptions{Separator: "/", Depth: 1, Prefix: "/registry"}, "/registry/pods/default/web", "/registry/pods/"},
		{StatsOptions{Separator: "::", Depth: 1}, "a::b::c", "a::"},
		{StatsOptions{Separator: "/", Depth: 9}, "a/b/c", "a/b/"},
	} {
		if got := c.o.prefixOf(c.key); got != c.want {
			t.Errorf("%+v: %q is counted under %q, not %q", c.o, c.key, got, c.want)
		}
	}
}

func TestOnlyTheLargestKeysAreKept(t *testing.T) {
	a := &Stats{StatsOptions: StatsOptions{Separator: "/", Depth: 1, Count: 3}, Sizes: newCounters(10, byBytes)}
	for _, size := range []int{5, 1, 9, 3, 7} {
		a.AddKey(&mvccpb.KeyValue{Key: []byte{'a'}, Value: make([]byte, size-1)})
	}
	var got []int64
	for _, l := range a.Largest {
		got = append(got, l.Bytes)
	}
	if fmt.Sprint(got) != "[9 7 5]" || a.Keys != 5 || a.Bytes != 25 {
		t.Errorf("%v of %d keys with %d bytes", got, a.Keys, a.Bytes)
	}
}
