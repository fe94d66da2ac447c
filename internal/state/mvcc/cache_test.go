package mvcc

import (
	"fmt"
	"hash/maphash"
	"runtime"
	"testing"

	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

func TestFifoKeepsOrder(t *testing.T) {
	var q fifo[int]
	in, out := 0, 0
	for _, step := range []int{1, -1, 3 * chunkItems, -chunkItems, chunkItems / 2, -2*chunkItems - chunkItems/2, 5, -5, 1} {
		for ; step > 0; step-- {
			q.push(in)
			in++
		}
		for ; step < 0; step++ {
			if v, ok := q.front(); !ok || v != out {
				t.Fatalf("%d, %v in front, want %d", v, ok, out)
			}
			q.pop()
			out++
		}
		if q.len() != in-out {
			t.Fatalf("%d in it, want %d", q.len(), in-out)
		}
		if q.len() > 0 && q.at(q.len()-1) != in-1 {
			t.Fatalf("%d at the end, want %d", q.at(q.len()-1), in-1)
		}
	}
}

// overwrite puts ten keys in rotation, and marks each revision as stored.
func overwrite(k *Keyspace, times int) {
	for i := range times {
		w := k.Begin()
		w.Put(fmt.Append(nil, "k", i%10), make([]byte, 1000), 0)
		w.End()
		k.MarkStored(k.Revision())
	}
}

func TestOverwrittenValuesLeaveTheCache(t *testing.T) {
	k := newKeyspace(Options{}, nil)
	k.hashIndex = newHashIndex(maphash.MakeSeed(), 0)
	overwrite(k, 20_000)
	if most := int64(defaultRecentRevisions+10) * cost(&record{kvSize: 1100}); k.cache.used.Load() > most {
		t.Errorf("ten keys of 1 kB take %d bytes, want %d at the most", k.cache.used.Load(), most)
	}
	if n := k.cache.unread.len() + k.cache.read.len(); n > 3*chunkItems {
		t.Errorf("%d records are queued for the %d values in memory", n, defaultRecentRevisions+10)
	}
	for i := range 10 {
		if k.hashIndex.find(fmt.Append(nil, "k", i)).newest.Load().kv() == nil {
			t.Errorf("the latest value of k%d is not in memory", i)
		}
	}
}

// An overwritten record that is on disk takes memory only for a rowRef and a deadRow.
func TestHistoryTakesLittleMemory(t *testing.T) {
	testkit.Slow(t)
	k := newKeyspace(Options{}, nil)
	k.hashIndex = newHashIndex(maphash.MakeSeed(), 0)
	live := func() int64 { return int64(testkit.LiveMemory().HeapAlloc) }
	put := func(times int) {
		for i := range times {
			w := k.Begin()
			w.Put(fmt.Append(nil, "k", i%1000), []byte("v"), 0)
			w.End()
			k.SetBatch(&store.Batch{})
			k.MarkStored(k.Revision())
		}
	}
	put(5000)
	const times, most = 100_000, 40
	before := live()
	put(times)
	if each := (live() - before) / times; each > most {
		t.Errorf("each replaced record takes %d bytes, want %d at the most", each, most)
	}
	runtime.KeepAlive(k)
}

func TestCachePrefersValuesThatWereRead(t *testing.T) {
	const keys, size = 1000, 1000
	k := newKeyspace(Options{CacheBytes: keys * cost(&record{kvSize: size + 100})}, nil)
	k.hashIndex = newHashIndex(maphash.MakeSeed(), 0)
	put := func(name string, read bool) (in int) {
		for i := range keys {
			w := k.Begin()
			w.Put(fmt.Append(nil, name, i), make([]byte, size), 0)
			w.End()
			k.MarkStored(k.Revision())
			if read {
				k.hashIndex.find(fmt.Append(nil, name, i)).newest.Load().accessed.Store(true)
			}
		}
		for i := range keys {
			if k.hashIndex.find(fmt.Append(nil, name, i)).newest.Load().kv() != nil {
				in++
			}
		}
		return in
	}
	if in := put("unread", false); in < keys/unreadShare || in > keys/unreadShare*5/4 {
		t.Errorf("%d of %d values are in memory that were never read", in, keys)
	}
	if in := put("read", true); in < keys*3/4 {
		t.Errorf("%d of %d values are in memory that were read", in, keys)
	}
	if used := k.cache.used.Load(); used > k.cache.budget {
		t.Errorf("%d bytes are in use, %d are allowed", used, k.cache.budget)
	}
}

func TestLargeValueIsCachedAtItsSecondRead(t *testing.T) {
	disk := memstore.New()
	k := newKeyspace(Options{CacheBytes: 1 << 20, RecentBytes: 1}, disk.Read)
	k.hashIndex = newHashIndex(maphash.MakeSeed(), 0)
	key := []byte("k")
	put := func() {
		w := k.Begin()
		w.Put(key, make([]byte, 2*largeValueBytes), 0)
		w.End()
		rows := k.Batch()
		k.SetBatch(&store.Batch{})
		testkit.Must(t, disk.Commit(store.ConsistentIndex{Index: uint64(k.Revision())}, rows))
		k.MarkStored(k.Revision())
	}
	get := func() { testkit.Value(k.View().Range(Query{Span: Span{Key: key}}))(t) }
	for i, step := range []struct {
		do               func()
		isCached, isBusy bool
	}{
		{put, false, false},
		{get, false, false},
		{put, false, false}, // Reads of earlier values do not count.
		{get, false, false},
		{get, true, true},
		{put, false, false},
		{get, false, false},
	} {
		step.do()
		isCached, isBusy := k.hashIndex.find(key).newest.Load().kv() != nil, k.Tidy()
		if used := k.cache.used.Load(); isCached != step.isCached || (used != 0) != isCached || isBusy != step.isBusy {
			t.Errorf("step %d: cached %t with %d bytes and busy %t, want %t and %t", i, isCached, used, isBusy, step.isCached, step.isBusy)
		}
	}
}

// A key that is read and then changed is likely to be read again.
func TestCacheKeepsNewSmallValuesOfKeysThatWereRead(t *testing.T) {
	const keys, size = 1000, 1000
	disk := memstore.New()
	k := newKeyspace(Options{CacheBytes: keys * cost(&record{kvSize: size + 100}), RecentRevisions: 1}, disk.Read)
	k.hashIndex = newHashIndex(maphash.MakeSeed(), 0)
	inMemory := func() (n int) {
		for i := range keys {
			if k.hashIndex.find(fmt.Append(nil, "k", i)).newest.Load().kv() != nil {
				n++
			}
		}
		return n
	}
	for round := range 5 {
		for i := range keys {
			key := fmt.Append(nil, "k", i)
			if round == 1 {
				if _, err := k.View().Range(Query{Span: Span{Key: key}}); err != nil {
					t.Fatal(err)
				}
			}
			w := k.Begin()
			w.Put(key, make([]byte, size), 0)
			w.End()
			rows := k.Batch()
			k.SetBatch(&store.Batch{})
			testkit.Must(t, disk.Commit(store.ConsistentIndex{Index: uint64(k.Revision())}, rows))
			k.MarkStored(k.Revision())
		}
		if n := inMemory(); (n == keys) != (round > 0) {
			t.Errorf("%d of %d values are in memory after round %d", n, keys, round)
		}
	}
	if used := k.cache.used.Load(); used > k.cache.budget {
		t.Errorf("%d bytes are in use, %d are allowed", used, k.cache.budget)
	}
}

func TestScanEvictsFewFrequentlyReadValues(t *testing.T) {
	const room, size = 1000, 100
	c := newCache(room * cost(&record{kvSize: size}))
	read := func(records []record) (hits int) {
		for i := range records {
			r := &records[i]
			if r.accessed.Store(true); r.kv() != nil {
				hits++
				continue
			}
			r.kvSize = size
			c.restore(r, make([]byte, size))
			c.evict()
		}
		return hits
	}
	used := make([]record, room/2)
	if read(used); read(used) != len(used) {
		t.Error("a cache with free space has not kept all values")
	}
	read(make([]record, 3*room))
	if hits := read(used); hits < len(used)*9/10 {
		t.Errorf("%d of %d values in use are left after a scan", hits, len(used))
	}
	next := make([]record, room/2)
	for range 4 * admitOneIn {
		read(next)
	}
	if hits := read(next); hits < len(next)*9/10 {
		t.Errorf("a full cache has taken %d of %d values that are read again and again", hits, len(next))
	}
}

// A full cache admits few of the values that a scan reads. They must not keep the others alive.
func TestCacheStaysWithinItsBudget(t *testing.T) {
	testkit.Slow(t)
	const keys, size, budget = 30_000, 1000, 4 << 20
	k := newStoredKeyspace(t, Options{CacheBytes: budget})
	k.write(func(w *WriteTxn) {
		for i := range keys {
			w.Put(podKey(i), make([]byte, size), 0)
		}
	})
	k.flush()
	k.load()
	before := heapBytes()
	for range 10 {
		for first := 0; first < keys; first += 500 {
			testkit.Value(k.View().Range(Query{Span: Span{Key: podKey(first), End: podKey(first + 500)}}))(t)
			k.cache.evict()
		}
	}
	if taken := heapBytes() - before; taken < budget/2 || taken > budget*3/2 {
		t.Errorf("a cache of %d bytes takes %d", budget, taken)
	}
	runtime.KeepAlive(k)
}
