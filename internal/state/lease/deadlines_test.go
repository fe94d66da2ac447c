package lease

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

// clock is a fake clock that the test advances.
type clock struct{ zero, now time.Time }

func newClock() clock {
	zero := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	return clock{zero, zero}
}

func (clock) duration(s string) time.Duration {
	d, err := time.ParseDuration(s)
	if err != nil {
		panic(err)
	}
	return d
}

func (c clock) at(s string) time.Time { return c.zero.Add(c.duration(s)) }

// manyLeases grants n leases. Lease i has a TTL of ttl(i) seconds.
func manyLeases(t testing.TB, n int, ttl func(i int) int64) View {
	t.Helper()
	r := testkit.Value(memstore.New().Read())(t)
	b := testkit.Value(Load(r))(t)
	var rows store.Batch
	for i := range n {
		if _, err := b.Grant(ID(i+1), ttl(i), 1, &rows); err != nil {
			t.Fatal(err)
		}
	}
	return b.View()
}

// expiryTimes returns the time from now until each lease expires, in ascending order.
func expiryTimes(d *Deadlines, v View, now time.Time) []time.Duration {
	var all []time.Duration
	for _, l := range v.All() {
		at, _ := d.Deadline(l.ID)
		all = append(all, at.Sub(now))
	}
	slices.Sort(all)
	return all
}

// peakPerSecond returns the largest number of expiries within one second.
func peakPerSecond(ends []time.Duration) (most int) {
	from := 0
	for i := range ends {
		for ends[i]-ends[from] >= time.Second {
			from++
		}
		most = max(most, i-from+1)
	}
	return most
}

func TestPromoteSpreadsManySimultaneousExpiries(t *testing.T) {
	for name, c := range map[string]struct {
		n   int
		ttl func(int) int64
	}{
		"all alike":     {5000, func(int) int64 { return 60 }},
		"two piles":     {4000, func(i int) int64 { return 60 + int64(i%2)*100 }},
		"one each time": {3000, func(i int) int64 { return 60 + int64(i)*10 }},
		"a dense ramp":  {8000, func(i int) int64 { return 60 + int64(i)/2000 }},
	} {
		t.Run(name, func(t *testing.T) {
			v := manyLeases(t, c.n, c.ttl)
			var d Deadlines
			now := newClock().zero
			d.Promote(v, now, time.Second)
			all := expiryTimes(&d, v, now)
			if most := peakPerSecond(all); most > spreadThreshold {
				t.Errorf("%d expire within a second", most)
			}
			for _, l := range v.All() {
				if at, ok := d.Deadline(l.ID); !ok || at.Sub(now) < time.Second+seconds(l.TTL) {
					t.Fatalf("lease %d of %d s expires after %v", l.ID, l.TTL, at.Sub(now))
				}
			}
			if last, want := all[len(all)-1], time.Second+seconds(c.ttl(c.n-1))+time.Duration(c.n)*time.Second/maxExpiriesPerSecond; last > want {
				t.Errorf("the last expires after %v, want at most %v", last, want)
			}
		})
	}
}

func TestPromoteDoesNotSpreadFewLeases(t *testing.T) {
	v := manyLeases(t, spreadThreshold-1, func(int) int64 { return 60 })
	var d Deadlines
	now := newClock().zero
	d.Promote(v, now, time.Second)
	if all := expiryTimes(&d, v, now); all[0] != 61*time.Second || all[len(all)-1] != all[0] {
		t.Errorf("from %v to %v", all[0], all[len(all)-1])
	}
}

// The expected times follow from etcd's rule for two groups of 1000 equal leases. In each group,
// the first 750 keep their deadline, and every later one, the n-th, expires n/750 seconds after
// them.
func TestExpirySpreadingMatchesEtcd(t *testing.T) {
	v := manyLeases(t, 2000, func(i int) int64 { return 60 + int64(i)/1000*100 })
	var d Deadlines
	now := newClock().zero
	d.Promote(v, now, 0)
	for i, at := range expiryTimes(&d, v, now) {
		want := seconds(60 + int64(i)/1000*100)
		if n := i%1000 + 1; n > 750 {
			want += time.Duration(float64(time.Second) * float64(n) / 750)
		}
		if at != want {
			t.Fatalf("lease %d of 2000 expires after %v, want %v", i+1, at, want)
		}
	}
}

// TestDeadlinesMatchModel compares Deadlines with a naive model under random sets, removals
// and expiries.
func TestDeadlinesMatchModel(t *testing.T) {
	seed := testkit.Seed(t)
	random := rand.New(rand.NewPCG(seed, 0))
	d := Deadlines{Retry: 3 * time.Second}
	slow := map[ID]time.Time{} // when each lease is next due
	now := newClock().zero
	for range 5000 {
		id := ID(random.IntN(40) - 20)
		switch random.IntN(5) {
		case 0, 1:
			at := now.Add(time.Duration(random.IntN(5000)) * time.Millisecond)
			d.Set(id, at)
			slow[id] = at
		case 2:
			d.Remove(id)
			delete(slow, id)
		case 4:
			d.Proposed(id)
			if _, ok := slow[id]; ok {
				slow[id] = now.Add(time.Hour * 1e4)
			}
		case 3:
			now = now.Add(time.Duration(random.IntN(1000)) * time.Millisecond)
			var want []ID
			for id, at := range slow {
				if !at.After(now) {
					want = append(want, id)
				}
			}
			slices.SortFunc(want, func(a, b ID) int {
				if c := slow[a].Compare(slow[b]); c != 0 {
					return c
				}
				return int(a - b)
			})
			want = want[:min(len(want), 5)]
			for _, id := range want {
				slow[id] = now.Add(d.Retry)
			}
			if got := d.Expired(now, 5); !slices.Equal(got, want) {
				t.Fatalf("expired %v, want %v", got, want)
			}
		}
		if d.Len() != len(slow) {
			t.Fatalf("%d leases, want %d", d.Len(), len(slow))
		}
	}
}

// Promotion must not allocate per lease. With a million leases, such allocations would block a new
// leader for most of a second.
func TestPromoteAllocatesNothingPerLease(t *testing.T) {
	const leases = 20_000
	v := manyLeases(t, leases, func(i int) int64 { return int64(60 + i%1000) })
	d := Deadlines{Checkpoints: true}
	now := newClock().zero
	if n := testing.AllocsPerRun(1, func() { d.Promote(v, now, time.Second) }); n > leases/10 {
		t.Errorf("%v allocations for %d leases", n, leases)
	}
}

func BenchmarkPromoteAMillion(b *testing.B) {
	for name, ttl := range map[string]func(int) int64{
		"one TTL":     func(int) int64 { return 60 },
		"a few TTLs":  func(i int) int64 { return int64(10 + i%7*10) },
		"all of them": func(i int) int64 { return int64(10 + i*7919%100_000) },
	} {
		v := manyLeases(b, 1_000_000, ttl)
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				var d Deadlines
				d.Promote(v, time.Now(), time.Second)
			}
		})
	}
}
