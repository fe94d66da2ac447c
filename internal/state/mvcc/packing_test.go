package mvcc

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"reflect"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

// InParallel implements Workers.Run. It is exported for the external tests.
func InParallel(n int, work func(int)) {
	var working sync.WaitGroup
	for i := range n {
		working.Go(func() { work(i) })
	}
	working.Wait()
}

// storedKeyspace is a keyspace with its store.
type storedKeyspace struct {
	*Keyspace
	t       *testing.T
	options Options
	disk    *memstore.Store
}

func newStoredKeyspace(t *testing.T, o Options) *storedKeyspace {
	k := &storedKeyspace{t: t, options: o, disk: memstore.New()}
	k.load()
	return k
}

func (k *storedKeyspace) load() {
	r := testkit.Value(k.disk.Read())(k.t)
	defer r.Close()
	index := testkit.Value(ReadIndex(k.options, k.disk.Read, Workers{3, InParallel}))(k.t)
	k.Keyspace = testkit.Value(NewKeyspace(k.options, k.disk.Read, r, func(Key, int64) {}, index))(k.t)
}

func (k *storedKeyspace) flush() {
	testkit.Must(k.t, k.disk.Commit(store.ConsistentIndex{Index: uint64(k.current), Term: 1}, k.batch))
	k.SetBatch(&store.Batch{})
	k.MarkStored(k.current)
}

// compact completes a compaction, except that it does not commit the last rows. A hash does not
// wait for Settle.
func (k *storedKeyspace) compact(rev int64) {
	if k.Compact(rev) != nil {
		return
	}
	if k.stored < rev {
		k.flush()
	}
	h := k.PendingHash()
	for testkit.Value(h.Step(1000))(k.t) {
	}
	k.FinishHash(h)
	for k.Sweep(1000, 1000) {
		k.Settle(1000, func(Key, int64) {})
	}
}

func (k *storedKeyspace) write(change func(*WriteTxn)) {
	w := k.Begin()
	change(w)
	w.End()
}

// forms counts the keys in each representation.
func (k *storedKeyspace) forms() (entries, packed, deleted int) {
	k.index.root.scan(AllKeys(), nil, func(leaf *node, from, to int) bool {
		for i := from; i < to; i++ {
			switch key := leaf.slots[i].load(); {
			case key.entry() != nil:
				entries++
			case key.isPacked():
				packed++
			default:
				deleted++
			}
		}
		return true
	})
	return entries, packed, deleted
}

// numberedKey returns keys of many lengths, some of which are prefixes of others.
func numberedKey(n int) []byte {
	return fmt.Appendf(nil, "%c/%s%d", 'a'+n%3, strings.Repeat("long", n%2*40), n)
}

// queryResults returns a view's results for queries that are derived from seed.
func queryResults(v *View, seed uint64, keys int) (all []any, err error) {
	r := rand.New(rand.NewPCG(seed, 0))
	oldest := max(v.compacted, 1)
	for range 6 {
		q := Query{Span: Span{Key: numberedKey(r.IntN(keys))}, Revision: oldest + r.Int64N(v.revision-oldest+1)}
		if r.IntN(2) == 0 {
			q.End, q.Limit, q.KeysOnly, q.Target = numberedKey(r.IntN(keys)), r.Int64N(100), r.IntN(4) == 0, Target(r.IntN(2)*r.IntN(4))
		}
		result, err := v.Range(q)
		if err != nil {
			return nil, err
		}
		all = append(all, result)
	}
	result, err := v.Events(EventQuery{
		Span: AllKeys(), From: Revision{Main: max(v.revision-1, oldest+1)},
		Revisions: 2, Bytes: 1 << 20,
	})
	groups := result.Groups
	values := v.PreviousReader()
	defer values.Close()
	for _, g := range groups {
		for _, e := range g.Events {
			previous, _, parseErr := values.Previous(e)
			all, err = append(all, e.Append(nil, previous)), errors.Join(err, parseErr)
		}
	}
	if err == nil && v.tooOldFor(oldest) { // Previous does not report this error.
		err = ErrViewTooOld
	}
	return append(all, v.hashes, v.LiveKeys()), err
}

// twinViews are views of the two keyspaces at the same revision.
type twinViews struct{ plain, packing *View }

func (v *twinViews) compare(t *testing.T, seed uint64, keys int) {
	want, plainErr := queryResults(v.plain, seed, keys)
	got, packingErr := queryResults(v.packing, seed, keys)
	for _, err := range []error{plainErr, packingErr} {
		if err != nil && !errors.Is(err, ErrViewTooOld) && !errors.Is(err, ErrCompacted) {
			t.Error(err)
		}
	}
	if plainErr == nil && packingErr == nil && !reflect.DeepEqual(got, want) {
		t.Errorf("revision %d, questions %d:\n got %v\nwant %v", v.plain.revision, seed, got, want)
	}
}

// changeAtRandom performs one operation, derived from seed.
func (k *storedKeyspace) changeAtRandom(seed uint64, keys int) {
	r := rand.New(rand.NewPCG(seed, 1))
	switch n := r.IntN(100); {
	case n < 45:
		k.write(func(w *WriteTxn) {
			for range 1 + r.IntN(60) {
				w.Put(numberedKey(r.IntN(keys)), fmt.Append(nil, r.Int()), int64(r.IntN(20)/19))
			}
		})
	case n < 55:
		k.write(func(w *WriteTxn) {
			key := numberedKey(r.IntN(keys))
			prefix := key[:len(key)-r.IntN(3)]
			w.Delete(Span{Key: prefix, End: fmt.Appendf(nil, "%s~", prefix)}, func(Key, int64) {})
			w.Put(key, nil, 0)
			w.Delete(Span{Key: numberedKey(r.IntN(keys))}, func(Key, int64) {})
		})
	case n < 80:
		k.flush()
	case n < 85:
		k.Settle(r.IntN(50), func(Key, int64) {})
	case n < 90:
		k.Tidy()
	case n < 99:
		k.compact(max(k.current-r.Int64N(8), 1))
	default:
		k.flush()
		k.load()
	}
}

// Two keyspaces get the same changes, but only one packs keys. A concurrent reader compares their
// views, including old ones.
func TestPackedKeysBehaveLikeEntries(t *testing.T) {
	testkit.Slow(t)
	t.Parallel()
	const keys = 3000
	seed := testkit.Seed(t) << 20
	plain := newStoredKeyspace(t, Options{BulkKeys: 3})
	packing := newStoredKeyspace(t, Options{BulkKeys: 3, PackAbove: 1, CacheBytes: 20_000, RecentRevisions: 2})
	var shown [8]atomic.Pointer[twinViews]
	var reader sync.WaitGroup
	questions := make(chan uint64, len(shown))
	reader.Go(func() {
		for q := range questions {
			if v := shown[q%uint64(len(shown))].Load(); v != nil {
				v.compare(t, q, keys)
			}
		}
	})
	mostPacked, mostDeleted := 0, 0
	for step := seed; step < seed+800 && !t.Failed(); step++ {
		before := [...]*Keyspace{plain.Keyspace, packing.Keyspace}
		plain.changeAtRandom(step, keys)
		if packing.changeAtRandom(step, keys); packing.Keyspace != before[1] {
			before[0].InvalidateViews()
			before[1].InvalidateViews()
		}
		views := &twinViews{plain.View(), packing.View()}
		views.compare(t, step, keys)
		if plain.stored == plain.current && step%4 == 0 {
			if got, want := fmt.Sprint(views.packing.HashKV(0)), fmt.Sprint(views.plain.HashKV(0)); got != want {
				t.Errorf("hash %s, want %s", got, want)
			}
		}
		shown[step%uint64(len(shown))].Store(views)
		questions <- step * 3
		_, packed, deleted := packing.forms()
		mostPacked, mostDeleted = max(mostPacked, packed), max(mostDeleted, deleted)
	}
	close(questions)
	reader.Wait()
	if _, packed, _ := plain.forms(); packed > 0 || mostPacked < keys/4 || mostDeleted == 0 {
		t.Errorf("at most %d keys were packed, %d deleted so; %d in the twin", mostPacked, mostDeleted, packed)
	}
}

func heapBytes() int { return int(testkit.LiveMemory().HeapAlloc) }

func podKey(n int) []byte { return fmt.Appendf(nil, "/registry/pods/default/pod-%08d", n) }

func fillPods(k *storedKeyspace, keys int) {
	for from := 0; from < keys; from += 1000 {
		k.write(func(w *WriteTxn) {
			for i := from; i < from+1000; i++ {
				w.Put(podKey(i*7919%keys), []byte("v"), 0)
			}
		})
		k.flush()
	}
}

func TestPackedKeysUseLittleMemory(t *testing.T) {
	testkit.Slow(t)
	const keys = 80_000 // more than two runs
	k := newStoredKeyspace(t, Options{PackAbove: 1000, CacheBytes: -1, RecentRevisions: 1})
	fillPods(k, keys)
	for _, when := range []string{"after the writes", "after a start"} {
		entries, _, _ := k.forms()
		listed := testkit.Value(k.View().Range(Query{Span: AllKeys(), KeysOnly: true}))(t).KVs
		for i := range keys {
			if kv := testkit.Value(Parse(listed[i]))(t); string(kv.Key) != string(podKey(i)) {
				t.Fatalf("%s key %d is %s", when, i, kv.Key)
			}
		}
		with := heapBytes()
		k.Keyspace = nil
		if each := (with - heapBytes()) / keys; each > 60 || entries > keys/8 {
			t.Errorf("%s a key of 35 bytes takes %d, and %d are not packed", when, each, entries)
		}
		k.load()
	}
}

func TestRereadPackedKeyEntersHashIndex(t *testing.T) {
	k := newStoredKeyspace(t, Options{PackAbove: 1})
	fillPods(k, 1000)
	k.load()
	key := podKey(7)
	for _, want := range []bool{false, true} {
		testkit.Value(k.View().Range(Query{Span: Span{Key: key}}))(t)
		k.Tidy()
		if e := k.index.root.find(string(key)).load().entry(); e == nil || e.newest.Load().kv() == nil || (k.hashIndex.find(key) == e) != want {
			t.Errorf("entry %v; it should have its value, and be in the hash index: %t", e, want)
		}
	}
}

func TestDeletingPackedKeysAllocatesNothingPerKey(t *testing.T) {
	testkit.Slow(t)
	const keys = 20_000
	k := newStoredKeyspace(t, Options{PackAbove: 1})
	fillPods(k, keys)
	objects := testing.AllocsPerRun(1, func() { // AllocsPerRun makes one uncounted warm-up run.
		k.load()
		k.write(func(w *WriteTxn) { w.Delete(AllKeys(), nil) })
	})
	if _, _, deleted := k.forms(); deleted != keys || objects > keys/4 {
		t.Errorf("%d keys are deleted; with the start that took %.0f allocations", deleted, objects)
	}
}

// interruptedReader calls a function before it scans.
type interruptedReader struct {
	store.Reader
	before func()
}

func (r interruptedReader) Scan(bucket store.Bucket, from, to []byte, visit func(key, value []byte) bool) {
	r.before()
	r.Reader.Scan(bucket, from, to, visit)
}

// A hash assumes that a key that is missing from the hash index is packed. That is wrong for a key
// that a concurrent compaction removes.
func TestHashDetectsConcurrentCompaction(t *testing.T) {
	k := newStoredKeyspace(t, Options{PackAbove: 1, CacheBytes: -1})
	fillPods(k, 1000)
	k.compact(k.current)
	k.write(func(w *WriteTxn) { w.Delete(Span{Key: podKey(1)}, func(Key, int64) {}) })
	k.write(func(w *WriteTxn) { w.Put(podKey(2), nil, 0) })
	k.flush()
	view := k.View()
	view.openReader = func() (store.Reader, error) {
		r, err := k.disk.Read()
		return interruptedReader{r, func() { k.compact(k.current) }}, err
	}
	if hash, _, _, err := view.HashKV(0); !errors.Is(err, ErrViewTooOld) {
		t.Errorf("hash %d, %v; want ErrViewTooOld", hash, err)
	}
}

// A reader with an old view may suggest an entry that a compaction has removed since.
func TestStaleSuggestionIsNotIndexed(t *testing.T) {
	k := newStoredKeyspace(t, Options{})
	k.hashIndex.suggest(&keyEntry{key: "removed"})
	k.Tidy()
	if k.hashIndex.find([]byte("removed")) != nil {
		t.Error("the hash index has a key that the tree lacks")
	}
}
