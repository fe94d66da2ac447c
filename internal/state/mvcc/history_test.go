package mvcc_test

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"testing"

	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

// compareFields compares results that contain only metadata and no values.
func (p *modelTest) compareFields(v *mvcc.View, span mvcc.Span, rev int64) {
	p.t.Helper()
	var rows []row
	for _, k := range p.model.keys() {
		if r, ok := p.model.at(k, rev); ok && k >= string(span.Key) {
			rows = append(rows, r)
		}
	}
	page, err := v.Range(mvcc.Query{Span: span, Revision: rev, CountOnly: true})
	if err != nil || page.Count != int64(len(rows)) {
		p.t.Fatalf("count at %d: %d, %v; want %d", rev, page.Count, err, len(rows))
	}
	slices.SortStableFunc(rows, func(a, b row) int { return cmp.Compare(a.version, b.version) })
	most := 1 + p.rand.Int64N(rev)
	rows = slices.DeleteFunc(rows, func(r row) bool { return r.create > most })
	page, err = v.Range(mvcc.Query{Span: span, Revision: rev, KeysOnly: true, MaxCreate: most, Target: mvcc.ByVersion, Order: mvcc.Ascending})
	if err != nil {
		p.t.Fatalf("keys at %d: %v", rev, err)
	}
	if len(page.KVs) != len(rows) {
		p.t.Fatalf("%d keys created until %d at %d, want %d", len(page.KVs), most, rev, len(rows))
	}
	for i, r := range rows {
		r.value = ""
		if want := r.kv(); !slices.ContainsFunc(page.KVs, func(kv []byte) bool { return bytes.Equal(kv, want) }) {
			p.t.Fatalf("keys at %d lack %x", rev, want)
		}
		if kv, err := mvcc.Parse(page.KVs[i]); err != nil || kv.Version != r.version {
			p.t.Fatalf("key %d by version at %d has version %d, %v; want %d", i, rev, kv.Version, err, r.version)
		}
	}
}

// newKeyWithHistory returns a keyspace with one key that has the given number of stored versions,
// and a function that puts the key once more.
func newKeyWithHistory(t *testing.T, times int) (*mvcc.Keyspace, func()) {
	disk := memstore.New()
	reader := testkit.Value(disk.Read())(t)
	defer reader.Close()
	k := testkit.Value(mvcc.Load(mvcc.Options{RecentRevisions: 1}, disk.Read, reader, nil))(t)
	index := uint64(0)
	put := func() {
		w := k.Begin()
		w.Put([]byte("k"), []byte("v"), 7)
		w.End()
		index++
		testkit.Must(t, disk.Commit(store.ConsistentIndex{Index: index, Term: 1}, k.Batch()))
		k.SetBatch(&store.Batch{})
		k.MarkStored(k.Revision())
	}
	for range times {
		put()
	}
	return k, put
}

func TestOldViewHasAllFieldsOfOverwrittenKey(t *testing.T) {
	k, put := newKeyWithHistory(t, 5)
	old := k.View()
	for range 5 {
		put()
	}
	got := ""
	err := old.Items(mvcc.Span{Key: []byte("k")}, func(i mvcc.Item) bool {
		got = fmt.Sprint(i.Create(), i.Mod(), i.Version(), i.Lease())
		return true
	})
	if want := fmt.Sprint(2, 6, 5, 7); got != want || err != nil {
		t.Errorf("create, mod, version and lease are %s, %v; want %s", got, err, want)
	}
}

func TestSweepRemovesLongHistoryInSteps(t *testing.T) {
	const times, piece = 1000, 10
	k, _ := newKeyWithHistory(t, times)
	testkit.Must(t, k.Compact(k.Revision()-3))
	for h, more := k.PendingHash(), true; more; {
		var err error
		if more, err = h.Step(100); err != nil {
			t.Fatal(err)
		}
		if !more {
			k.FinishHash(h)
		}
	}
	pieces := 1
	for k.Sweep(piece, piece) {
		pieces++
	}
	if pieces < times/piece || k.Removed() != times-4 {
		t.Errorf("%d records left in %d steps, want %d in at least %d", k.Removed(), pieces, times-4, times/piece)
	}
	for rev := k.Compacted(); rev <= k.Revision(); rev++ {
		page, err := k.View().Range(mvcc.Query{Span: mvcc.Span{Key: []byte("k")}, Revision: rev})
		if err != nil || len(page.KVs) != 1 {
			t.Fatalf("at %d: %d keys, %v", rev, len(page.KVs), err)
		}
		if kv, err := mvcc.Parse(page.KVs[0]); err != nil || kv.Mod != rev {
			t.Errorf("at %d the key is of %d, %v", rev, kv.Mod, err)
		}
	}
}
