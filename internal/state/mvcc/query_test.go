package mvcc

import (
	"bytes"
	"math/rand/v2"
	"reflect"
	"slices"
	"sort"
	"testing"

	"kvd/internal/testkit"
)

// flushingMeter commits and evicts values in the middle of a read.
type flushingMeter struct {
	k     *storedKeyspace
	after int // values until the flush
}

func (m *flushingMeter) Visited(int) error { return nil }

func (m *flushingMeter) Gathered(int) error {
	if m.after--; m.after == 0 {
		m.k.flush()
	}
	return nil
}

// putRandomValues writes values with many ties, common prefixes and trailing zeros.
func (k *storedKeyspace) putRandomValues(r *rand.Rand, puts, keys int, prefix string) {
	k.write(func(w *WriteTxn) {
		for range puts {
			value := make([]byte, r.IntN(12)+r.IntN(50)/49*5000)
			for i := range value {
				value[i] = byte(r.IntN(6) / 5 * 0xff)
			}
			w.Put(numberedKey(r.IntN(keys)), append([]byte(prefix), value...), 0)
		}
	})
}

func TestRangesMatchSingleReads(t *testing.T) {
	const keys = 700
	for seed := range uint64(12) {
		r := rand.New(rand.NewPCG(seed, 0))
		k := newStoredKeyspace(t, Options{CacheBytes: []int64{-1, 30_000}[seed%2], RecentRevisions: 1})
		for range 6 {
			k.putRandomValues(r, 300, keys, []string{"", "{", `{"kind":"Pod",`}[seed%3])
			q := Query{Span: AllKeys(), Revision: max(k.current-r.Int64N(3), 2), Limit: r.Int64N(2) * r.Int64N(keys)}
			if r.IntN(2) == 0 {
				q.Target, q.Order = ByValue, Order(1+r.IntN(2))
			}
			got := testkit.Value(k.View().WithMeter(&flushingMeter{k, 1 + r.IntN(100)}).Range(q))(t).KVs
			if want := readSingly(t, k.View(), &q, keys); !reflect.DeepEqual(got, want) {
				t.Fatalf("seed %d, %+v: the range differs from single reads", seed, q)
			}
		}
	}
}

func TestASortByValueKeepsNoValueBeyondItsLimit(t *testing.T) {
	k := newStoredKeyspace(t, Options{CacheBytes: -1, RecentRevisions: 1})
	k.putRandomValues(rand.New(rand.NewPCG(1, 0)), 100, 100, "")
	kvs := testkit.Value(k.View().Range(Query{Span: AllKeys(), Target: ByValue, Order: Ascending, Limit: 1}))(t).KVs
	if slices.ContainsFunc(kvs[1:cap(kvs)], func(kv []byte) bool { return kv != nil }) {
		t.Errorf("a result with one key has %d within its capacity", cap(kvs))
	}
}

// readSingly answers a query for all keys by reading one key at a time, and sorts as etcd does.
func readSingly(t *testing.T, v *View, q *Query, keys int) (kvs [][]byte) {
	for n := range keys {
		kvs = append(kvs, testkit.Value(v.Range(Query{Span: Span{Key: numberedKey(n)}, Revision: q.Revision}))(t).KVs...)
	}
	parse := func(kv []byte) KeyValue { return testkit.Value(Parse(kv))(t) }
	slices.SortFunc(kvs, func(a, b []byte) int { return bytes.Compare(parse(a).Key, parse(b).Key) })
	if q.Target == ByValue {
		sort.Slice(kvs, func(i, j int) bool {
			if q.Order == Descending {
				i, j = j, i
			}
			return bytes.Compare(parse(kvs[i]).Value, parse(kvs[j]).Value) < 0
		})
	}
	if q.Limit > 0 {
		kvs = kvs[:min(len(kvs), int(q.Limit))]
	}
	return kvs
}
