package mvcc

import (
	"fmt"
	"runtime"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestIndexBytesMatchTheHeap(t *testing.T) {
	testkit.Slow(t)
	const keys, perRevision = 15_000, 500
	small := func(i int) []byte { return fmt.Appendf(nil, "k/%08d", i) }
	scattered := func(i int) []byte { return small(i * 7919 % keys) }
	longSuffix := func(i int) []byte { return append(scattered(i), strings.Repeat("x", 300)...) }
	longPrefix := func(i int) []byte { return append([]byte(strings.Repeat("x", 300)), small(i)...) }
	for name, c := range map[string]struct {
		key       func(int) []byte
		packAbove int
		revisions int
		lease     int64
		deleted   bool
	}{
		"not packed":            {key: scattered, revisions: 1},
		"not packed, long keys": {key: longSuffix, revisions: 1},
		"packed":                {key: small, packAbove: 1, revisions: 1},
		"packed, scattered":     {key: scattered, packAbove: 1, revisions: 1},
		"packed, long suffix":   {key: longSuffix, packAbove: 1, revisions: 1},
		"packed, long prefix":   {key: longPrefix, packAbove: 1, revisions: 1},
		"leases":                {key: scattered, packAbove: 1, revisions: 1, lease: 7},
		"two revisions":         {key: scattered, packAbove: 1, revisions: 2},
		"many revisions":        {key: scattered, packAbove: 1, revisions: 7},
		"deleted":               {key: scattered, packAbove: 1, revisions: 1, deleted: true},
	} {
		k := newStoredKeyspace(t, Options{PackAbove: c.packAbove, CacheBytes: -1, RecentRevisions: 1})
		for first := 0; first < keys*c.revisions; first += perRevision {
			k.write(func(w *WriteTxn) {
				for i := range perRevision {
					w.Put(c.key((first+i)%keys), nil, c.lease)
				}
			})
			k.flush()
		}
		if c.deleted {
			k.write(func(w *WriteTxn) { w.Delete(AllKeys(), nil) })
			k.flush()
			k.Settle(keys, nil)
		}
		for range 2 { // Evict the events of the large revisions from memory.
			k.write(func(w *WriteTxn) { w.Put([]byte("last"), nil, 0) })
			k.flush()
		}
		for _, when := range []string{"after the writes", "after a start"} {
			estimate, with := k.View().IndexBytes(), int64(heapBytes())
			k.Keyspace = nil
			taken := with - int64(heapBytes())
			t.Logf("%s, %s: %d bytes per key are estimated, %d taken", name, when, estimate/keys, taken/keys)
			const fixed = 128 << 10 // the empty hash index and the writer's buffers
			if estimate < (taken-fixed)*3/4 || estimate > taken*3/2 || estimate < MinIndexBytes(keys) {
				t.Errorf("%s, %s: %d bytes are estimated, and %d are taken", name, when, estimate, taken)
			}
			k.load()
		}
	}
}

func TestRecentRevisionsStayWithinTheirMemoryBudget(t *testing.T) {
	testkit.Slow(t)
	const budget = 1 << 20
	heapAfterWrites := func(recentBytes int) int64 {
		k := newStoredKeyspace(t, Options{PackAbove: 1, CacheBytes: -1, RecentBytes: recentBytes})
		for revision := range 400 {
			k.write(func(w *WriteTxn) {
				for i := range 64 {
					w.Put(fmt.Appendf(nil, "k/%04d/%02d", revision, i), []byte("small"), 0)
				}
			})
			k.flush()
		}
		with := int64(heapBytes())
		k.Keyspace = nil
		return with - int64(heapBytes())
	}
	if taken := heapAfterWrites(budget) - heapAfterWrites(1); taken < budget/2 || taken > budget*5/4 {
		t.Errorf("the recent revisions take %d bytes, and their budget is %d", taken, budget)
	}
}

func TestCachedValuesOfPackedKeysStayWithinTheCacheBudget(t *testing.T) {
	testkit.Slow(t)
	const keys, budget = 30_000, 1 << 20
	k := newStoredKeyspace(t, Options{PackAbove: 1, CacheBytes: budget})
	k.write(func(w *WriteTxn) {
		for i := range keys {
			w.Put(fmt.Appendf(nil, "k/%08d", i), []byte("small"), 0)
		}
	})
	k.flush()
	k.load()
	before := int64(heapBytes())
	testkit.Value(k.View().Range(Query{Span: AllKeys()}))(t)
	if taken := int64(heapBytes()) - before; taken < budget/2 || taken > budget*5/4 {
		t.Errorf("the cache takes %d bytes, and its budget is %d", taken, budget)
	}
	runtime.KeepAlive(k)
}

func TestIndexBytesReturnToZeroForEveryKeyRepresentation(t *testing.T) {
	testkit.Slow(t)
	const keys = 3000
	k := newStoredKeyspace(t, Options{PackAbove: 1, CacheBytes: 20_000, RecentRevisions: 1})
	for round := range 3 {
		for i := range keys {
			k.write(func(w *WriteTxn) { w.Put(numberedKey(i*7919%keys+round*keys/2), nil, 0) })
			testkit.Value(k.View().Range(Query{Span: Span{Key: numberedKey(i / 2)}}))(t)
			if i%100 == 0 {
				k.flush()
			}
		}
		k.compact(k.current)
		k.flush()
	}
	before := k.View()
	k.write(func(w *WriteTxn) { w.Delete(AllKeys(), nil) })
	if now, foreseen := k.View().IndexBytesAfterDeleting(1), before.IndexBytesAfterDeleting(int64(before.LiveKeys())); now != foreseen || now <= before.IndexBytes() {
		t.Errorf("with the deletion unsettled %d bytes are expected; %d were before it", now, foreseen)
	}
	k.write(func(w *WriteTxn) { w.Put([]byte("k"), nil, 7) })
	k.compact(k.current)
	if got, want := k.View().IndexBytes(), int64(slotBytes+entryBytes+len("k")); got != want {
		t.Errorf("%d bytes are counted for one key, want %d", got, want)
	}
}

// gatheredBytes is a Meter that sums the gathered bytes.
type gatheredBytes int64

func (g *gatheredBytes) Gathered(bytes int) error { *g += gatheredBytes(bytes); return nil }
func (g *gatheredBytes) Visited(int) error        { return nil }

func TestRangeBytesPredictMeteredBytes(t *testing.T) {
	k := newStoredKeyspace(t, Options{PackAbove: 1, CacheBytes: -1, RecentRevisions: 1})
	for _, size := range []int{1000, 10, 300} {
		k.write(func(w *WriteTxn) {
			for i := range 100 {
				w.Put(fmt.Appendf(nil, "k%03d", i), make([]byte, size), 0)
			}
		})
		k.flush()
	}
	for _, q := range []Query{
		{},
		{Revision: 2},
		{Limit: 7},
		{KeysOnly: true},
		{CountOnly: true},
		{MaxMod: 3},
		{Order: Descending, Target: ByCreate, Limit: 1},
		{Order: Ascending, Target: ByValue, Limit: 5},
		{Order: Descending, Target: ByValue},
		{Order: Ascending, Target: ByValue, Limit: 5, KeysOnly: true},
	} {
		q.Span = AllKeys()
		var gathered gatheredBytes
		testkit.Value(k.View().WithMeter(&gathered).Range(q))(t)
		if got := testkit.Value(k.View().RangeBytes(q))(t); got != int64(gathered) {
			t.Errorf("%+v: %d bytes are predicted, %d gathered", q, got, gathered)
		}
	}
}
