package mvcc_test

import (
	"errors"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"weak"

	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

// TestViewsAreConsistentDuringWrites writes the same value to all keys in each transaction, and
// sometimes deletes them all, compacts, sweeps, flushes and evicts. Concurrent readers check that
// every result shows all keys at the same revision.
func TestViewsAreConsistentDuringWrites(t *testing.T) {
	const keys, rounds = 40, 400
	disk := memstore.New()
	reader := testkit.Value(disk.Read())(t)
	k, err := mvcc.Load(mvcc.Options{CacheBytes: 500, RecentRevisions: 3, BulkKeys: 10, PackAbove: 1}, disk.Read, reader, nil)
	reader.Close()
	testkit.Must(t, err)
	var shown atomic.Pointer[mvcc.View]
	shown.Store(k.View())
	done := make(chan struct{})
	var readers sync.WaitGroup
	for range 3 {
		readers.Go(func() {
			for {
				select {
				case <-done:
					return
				default:
				}
				if err := checkView(shown.Load(), keys); err != nil && !errors.Is(err, mvcc.ErrViewTooOld) && !errors.Is(err, mvcc.ErrCompacted) {
					t.Error(err)
					return
				}
			}
		})
	}
	w := writer{t: t, keys: k, disk: disk}
	for round := range rounds {
		w.round(round, keys)
		shown.Store(k.View())
	}
	close(done)
	readers.Wait()
	if err := checkView(shown.Load(), keys); err != nil {
		t.Error(err)
	}
}

// checkView reads all keys of the view, at its revision and at an older one, and the newest
// events.
func checkView(v *mvcc.View, keys int) error {
	all := mvcc.Span{Key: []byte("k"), End: []byte("l")}
	for _, back := range []int64{0, 3} {
		rev := v.Revision() - back
		if rev < 2 || rev < v.Compacted() {
			continue
		}
		page, err := v.Range(mvcc.Query{Span: all, Revision: rev})
		if err != nil {
			return err
		}
		if len(page.KVs) != 0 && len(page.KVs) != keys {
			return fmt.Errorf("view of %d at %d shows %d of %d keys", v.Revision(), rev, len(page.KVs), keys)
		}
		for _, kv := range page.KVs {
			kv, err := mvcc.Parse(kv)
			if err != nil {
				return err
			}
			if string(kv.Value) != fmt.Sprint(kv.Mod) || kv.Mod > rev {
				return fmt.Errorf("view at %d shows %s = %s of %d", rev, kv.Key, kv.Value, kv.Mod)
			}
		}
	}
	from := max(v.Revision()-5, v.Compacted(), 1)
	result, err := v.Events(mvcc.EventQuery{
		Span: all, From: mvcc.Revision{Main: from},
		Revisions: 100, Bytes: 1 << 20,
	})
	groups := result.Groups
	if err != nil {
		return err
	}
	for _, g := range groups {
		if g.Revision > v.Compacted() && len(g.Events) != keys {
			return fmt.Errorf("revision %d has %d of %d events", g.Revision, len(g.Events), keys)
		}
	}
	return nil
}

type writer struct {
	t     *testing.T
	keys  *mvcc.Keyspace
	disk  *memstore.Store
	index uint64
}

func (w *writer) round(round, keys int) {
	tx := w.keys.Begin()
	if round%7 == 6 || round%35 < 5 { // The next puts come either before or after the deletion is settled.
		tx.Delete(mvcc.Span{Key: []byte("k"), End: []byte("l")}, func(mvcc.Key, int64) {})
	} else {
		for i := range keys {
			tx.Put(fmt.Appendf(nil, "k/%02d", i), fmt.Append(nil, w.keys.Revision()+1), 0)
		}
	}
	tx.End()
	if round%11 == 10 {
		if err := w.keys.Compact(w.keys.Revision() - 2); err != nil {
			w.t.Error(err)
		}
	}
	if round%5 == 4 {
		batch := w.keys.Batch()
		w.keys.SetBatch(&store.Batch{})
		w.index++
		if err := w.disk.Commit(store.ConsistentIndex{Index: w.index, Term: 1}, batch); err != nil {
			w.t.Error(err)
		}
		w.keys.MarkStored(w.keys.Revision())
	}
	hashAndSweep(w.t, w.keys, 50)
	w.keys.Tidy()
}

// hashAndSweep runs one step of a compaction, either hashing or removing rows.
func hashAndSweep(t *testing.T, k *mvcc.Keyspace, limit int) (more bool) {
	if h := k.PendingHash(); h != nil {
		left, err := h.Step(limit)
		if err != nil {
			t.Error(err)
		}
		if !left {
			k.FinishHash(h)
		}
		return true
	}
	k.Settle(limit, func(mvcc.Key, int64) {})
	return k.Sweep(limit, limit)
}

// flushableKeyspace is a keyspace with a store for its rows.
type flushableKeyspace struct {
	*mvcc.Keyspace
	t    *testing.T
	disk *memstore.Store
}

func newFlushableKeyspace(t *testing.T) *flushableKeyspace {
	disk := memstore.New()
	reader := testkit.Value(disk.Read())(t)
	defer reader.Close()
	k := testkit.Value(mvcc.Load(mvcc.Options{CacheBytes: -1, RecentRevisions: 3, RecentBytes: 1000}, disk.Read, reader, nil))(t)
	return &flushableKeyspace{k, t, disk}
}

func (s *flushableKeyspace) put(key string) {
	w := s.Begin()
	w.Put([]byte(key), []byte("v"), 0)
	w.End()
}

func (s *flushableKeyspace) flush() {
	batch := s.Batch()
	s.SetBatch(&store.Batch{})
	testkit.Must(s.t, s.disk.Commit(store.ConsistentIndex{Index: uint64(s.Revision()), Term: 1}, batch))
	s.MarkStored(s.Revision())
}

// afterEachValue is a function that acts as a Meter, and is called whenever a value has been
// gathered.
type afterEachValue func()

func (f afterEachValue) Gathered(int) error { f(); return nil }
func (f afterEachValue) Visited(int) error  { return nil }

// A long range opens the store for the first value that is not in memory. Values that it
// needs later may have been written to the store, and evicted, since then.
func TestRangeReadsValuesEvictedMeanwhile(t *testing.T) {
	k := newFlushableKeyspace(t)
	k.put("a")
	k.flush()
	k.put("b")
	view := k.View().WithMeter(afterEachValue(k.flush))
	page, err := view.Range(mvcc.Query{Span: mvcc.Span{Key: []byte("a"), End: []byte("c")}})
	if err != nil || len(page.KVs) != 2 {
		t.Errorf("%d values, %v; want 2", len(page.KVs), err)
	}
}

// A slow read holds its view for a long time. The view must not keep retired events in memory, because no
// budget counts them, and must still return exactly its own revisions.
func TestOldViewDoesNotRetainRetiredEvents(t *testing.T) {
	k := newFlushableKeyspace(t)
	w := k.Begin()
	w.Put([]byte("a"), []byte("v"), 0)
	_, events := w.End()
	first := weak.Make(events[0])
	k.put("b")
	old := k.View()

	for range 10 {
		k.put("c")
		k.flush()
		k.View() // publishes the trimmed list to all views
		result, err := old.Events(mvcc.EventQuery{
			Span: mvcc.Span{Key: []byte("a"), End: []byte("z")}, From: mvcc.Revision{Main: 1},
			Revisions: 100, Bytes: 1 << 20,
		})
		groups, next := result.Groups, result.Next
		testkit.Must(t, err)
		var keys string
		for _, g := range groups {
			keys += g.Events[0].Key()
		}
		if keys != "ab" || next.Main != old.Revision()+1 {
			t.Fatalf("at revision %d, the old view has events for %q and continues at %v", k.Revision(), keys, next)
		}
	}
	runtime.GC()
	if first.Value() != nil {
		t.Error("the retired event is still in memory")
	}
	runtime.KeepAlive(old)
}

// Members with different hashes at the same revision and compaction are reported as
// corrupt. So a hash must not leave out rows that a compaction after the view has removed.
func TestHashKVFailsIfLaterCompactionRemovesRows(t *testing.T) {
	k := newFlushableKeyspace(t)
	for range 10 {
		k.put("k")
	}
	k.flush()
	view := k.View()
	want, _, _, err := view.HashKV(0)
	testkit.Must(t, err)
	testkit.Must(t, k.Compact(k.Revision()-2))
	for hashAndSweep(t, k.Keyspace, 100) {
	}
	k.flush()
	if got, compacted, _, err := view.HashKV(0); !errors.Is(err, mvcc.ErrViewTooOld) {
		t.Errorf("hash %x, compacted to %d, %v; before it was %x", got, compacted, err, want)
	}
}
