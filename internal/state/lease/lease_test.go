package lease

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

// TestLeasesOfEtcdAreRead loads a database that etcd 3.7.3 wrote. store/testdata/README.md
// describes its history.
func TestLeasesOfEtcdAreRead(t *testing.T) {
	f := testkit.Value(store.Open(testkit.Gunzip(t, "testdata/etcd-3.7.3.db.gz"), store.Options{}))(t)
	defer f.Close()
	r := testkit.Value(f.Read())(t)
	defer r.Close()
	b := testkit.Value(Load(r))(t)
	ttls := map[int64]int{}
	for _, l := range b.View().All() {
		ttls[l.TTL]++
		if _, want := l.encode(); string(r.Value(store.Lease, rowKey(l.ID))) != string(want) {
			t.Errorf("lease %d: etcd wrote %x, we would write %x", l.ID, r.Value(store.Lease, rowKey(l.ID)), want)
		}
	}
	if fmt.Sprint(ttls) != "map[100:2 6000:1 9000000000:1]" {
		t.Errorf("leases by TTL: %v", ttls)
	}
	if l, ok := b.Now().Lease(-1000); !ok || l.TTL != 100 {
		t.Errorf("lease -1000: %v, %v", l, ok)
	}
}

func TestLoadErrorNamesCorruptRow(t *testing.T) {
	for name, value := range map[string]string{
		"no lease":  "\x10\x02",
		"cut short": "\x08\xe9\x07\x10",
		"no field":  "\xff",
	} {
		m := memstore.New()
		var b store.Batch
		b.Put(store.Lease, rowKey(1001), []byte(value))
		testkit.Must(t, m.Commit(store.ConsistentIndex{}, &b))
		r := testkit.Value(m.Read())(t)
		if _, err := Load(r); err == nil || !strings.Contains(err.Error(), "lease 00000000000003e9: the row is damaged") {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestRowSkipsUnknownFields(t *testing.T) {
	l, err := decode([]byte("\x08\x07\x10\x05\x20\x09\x2a\x03abc\x18\x02"))
	if err != nil || l != (Lease{ID: 7, TTL: 5, Remaining: 2}) {
		t.Errorf("%v, %v", l, err)
	}
}

func TestRowsSurviveTheRoundTrip(t *testing.T) {
	seed := testkit.Seed(t)
	random := rand.New(rand.NewPCG(seed, 0))
	for range 1000 {
		want := Lease{ID(random.Uint64() | 1), int64(random.Uint64()), int64(random.Uint64N(3))}
		_, encoded := want.encode()
		if got, err := decode(encoded); err != nil || got != want {
			t.Fatalf("%v became %v, %v", want, got, err)
		}
	}
}

// TestLeasesMatchModel compares Leases with a map of maps under random commands, and checks
// that earlier views do not change.
func TestLeasesMatchModel(t *testing.T) {
	seed := testkit.Seed(t)
	random := rand.New(rand.NewPCG(seed, 0))
	s := newScript(t)
	slow := map[ID]map[string]bool{}
	taken := map[string]View{} // keyed by their contents when they were taken
	for range 20_000 {
		id, key := ID(random.IntN(300)-150), fmt.Sprint(random.IntN(50))
		var rows store.Batch
		switch random.IntN(6) {
		case 0:
			_, err := s.leases.Grant(id, 60, 1, &rows)
			switch {
			case id == 0 && !errors.Is(err, ErrNotFound), id != 0 && slow[id] != nil && !errors.Is(err, ErrExists):
				t.Fatalf("grant %d: %v", id, err)
			case id != 0 && slow[id] == nil:
				slow[id] = map[string]bool{}
			}
		case 1, 2, 3:
			if known := s.leases.Attach(id, keyName(key)); known != (slow[id] != nil) {
				t.Fatalf("attach to %d: %v", id, known)
			}
			if slow[id] != nil {
				slow[id][key] = true
			}
		case 4:
			s.leases.Detach(id, keyName(key))
			delete(slow[id], key)
		case 5:
			if random.IntN(4) > 0 {
				continue
			}
			keys, err := revoke(s.leases, id, &rows)
			if (err == nil) != (slow[id] != nil) || len(keys) != len(slow[id]) {
				t.Fatalf("revoke %d: %v, %v; want %v", id, keys, err, slow[id])
			}
			delete(slow, id)
		}
		if random.IntN(400) == 0 {
			v := s.leases.View()
			taken[show(v)] = v
		}
	}
	for id, want := range slow {
		keys := slices.Collect(s.leases.Now().Attached(id))
		if len(keys) != len(want) || len(keys) > 0 && s.leases.Now().LastAttached(id) != keys[len(keys)-1] {
			t.Fatalf("lease %d has %v, want %v", id, keys, want)
		}
		for i, key := range keys {
			if !want[key.Name()] || i > 0 && keys[i-1].Name() >= key.Name() {
				t.Fatalf("lease %d has %v, want %v", id, keys, want)
			}
		}
	}
	if s.leases.Now().Len() != len(slow) {
		t.Fatalf("%d leases, want %d", s.leases.Now().Len(), len(slow))
	}
	for want, v := range taken {
		if got := show(v); got != want {
			t.Fatalf("a view has changed: it shows\n%s\nand showed\n%s", got, want)
		}
	}
}

// withOneLease returns Leases that contain only lease 1.
func withOneLease(t *testing.T) *Leases {
	t.Helper()
	s := newScript(t)
	var rows store.Batch
	if _, err := s.leases.Grant(1, 60, 1, &rows); err != nil {
		t.Fatal(err)
	}
	return s.leases
}

func TestViewIsReusedWithoutChange(t *testing.T) {
	b := withOneLease(t)
	v := b.View()
	b.Detach(1, keyName("nothing"))
	if b.View() != v {
		t.Error("another view, and nothing had changed")
	}
	if n := testing.AllocsPerRun(100, func() { b.View() }); n != 0 {
		t.Errorf("%v allocations", n)
	}
}

func TestEveryChangeShowsInTheNextView(t *testing.T) {
	for name, change := range map[string]func(*Leases){
		"attach":     func(b *Leases) { b.Attach(1, keyName("b")) },
		"detach":     func(b *Leases) { b.Detach(1, keyName("a")) },
		"checkpoint": func(b *Leases) { b.Checkpoint(1, 5, nil) },
		"grant":      func(b *Leases) { _, _ = b.Grant(2, 60, 1, &store.Batch{}) },
		"revoke":     func(b *Leases) { _ = b.Revoke(1, &store.Batch{}) },
	} {
		b := withOneLease(t)
		b.Attach(1, keyName("a"))
		before := show(b.View())
		if change(b); show(b.View()) == before {
			t.Errorf("%s: still\n%s", name, before)
		}
	}
}

// revoke revokes a lease as the state machine does, and returns its keys.
func revoke(ls *Leases, id ID, rows *store.Batch) ([]Key, error) {
	keys := slices.Collect(ls.Now().Attached(id))
	for _, key := range keys {
		ls.Detach(id, key)
	}
	return keys, ls.Revoke(id, rows)
}
