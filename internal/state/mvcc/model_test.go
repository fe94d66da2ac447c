package mvcc_test

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"slices"
	"testing"

	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

var seed = flag.Uint64("mvcc.seed", 0, "seed of the random tests; 0: as testkit says")

// model is a keyspace in its simplest form: a list of every change in order, and the last
// compaction.
type model struct {
	rows      []row
	current   int64
	compacted int64
	swept     int64
	hashes    map[int64]mvcc.CompactionHash
}

type row struct {
	key, value                  string
	main, sub                   int64
	create, mod, version, lease int64
	dead                        bool
}

func newModel() *model {
	return &model{current: 1, compacted: -1, swept: -1, hashes: map[int64]mvcc.CompactionHash{}}
}

// at returns the newest change of key at revision rev.
func (t *model) at(key string, rev int64) (found row, ok bool) {
	for _, r := range t.rows {
		if r.key == key && r.main <= rev {
			found, ok = r, true
		}
	}
	return found, ok && !found.dead
}

func (t *model) keys() (keys []string) {
	for _, r := range t.rows {
		if !slices.Contains(keys, r.key) {
			keys = append(keys, r.key)
		}
	}
	slices.Sort(keys)
	return keys
}

func (t *model) put(sub int64, key, value string, lease int64) {
	r := row{key: key, value: value, main: t.current + 1, sub: sub, create: t.current + 1, version: 1, lease: lease}
	if old, ok := t.at(key, t.current+1); ok {
		r.create, r.version = old.create, old.version+1
	}
	r.mod = r.main
	t.rows = append(t.rows, r)
}

func (t *model) remove(sub int64, key string) bool {
	if _, ok := t.at(key, t.current+1); !ok {
		return false
	}
	t.rows = append(t.rows, row{key: key, main: t.current + 1, sub: sub, dead: true})
	return true
}

// kept reports whether the last compaction keeps the row.
func (t *model) kept(r row) bool {
	if r.main > t.compacted {
		return true
	}
	if r.dead {
		return r.main == t.compacted
	}
	newest, ok := t.at(r.key, t.compacted)
	return ok && newest == r
}

// removed reports whether the last compaction removes the row at rev.
func (t *model) removed(rev mvcc.Revision) bool {
	for _, r := range t.rows {
		if r.main == rev.Main && r.sub == rev.Sub {
			return !t.kept(r)
		}
	}
	return false
}

// keptKey returns the row of key that etcd counts as kept by a compaction at rev. There is
// none if the key was deleted at rev, even if it was put again.
func (t *model) keptKey(key string, rev int64) (row, bool) {
	for _, r := range t.rows {
		if r.key == key && r.main == rev && r.dead {
			return row{}, false
		}
	}
	return t.at(key, rev)
}

// hash returns the hash at rev. The hash of a compaction counts the tombstones of its
// revision as kept.
func (t *model) hash(rev int64, compaction bool) uint32 {
	table := crc32.MakeTable(crc32.Castagnoli)
	hash := crc32.Update(0, table, []byte("key"))
	any := false
	for _, key := range t.keys() {
		_, ok := t.keptKey(key, rev)
		any = any || ok
	}
	for _, r := range t.rows {
		any = any || compaction && r.dead && r.main == rev
	}
	for _, r := range t.rows {
		if r.main > rev || r.dead && r.main == t.compacted {
			continue
		}
		if r.main <= t.compacted && any {
			if newest, ok := t.keptKey(r.key, rev); !ok || newest != r {
				continue
			}
		} else if !t.kept(r) {
			continue
		}
		k := mvcc.Revision{Main: r.main, Sub: r.sub}.AppendRowKey(nil)
		if r.dead {
			k = append(k, 't')
		}
		hash = crc32.Update(crc32.Update(hash, table, k), table, r.kv())
	}
	return hash
}

// kv returns the serialized KeyValue, written field by field.
func (r row) kv() (b []byte) {
	text := func(tag byte, s string) {
		if s != "" {
			b = append(append(b, tag, byte(len(s))), s...)
		}
	}
	number := func(tag byte, v int64) {
		if v != 0 {
			b = append(b, tag)
			for ; v >= 0x80; v >>= 7 {
				b = append(b, byte(v)|0x80)
			}
			b = append(b, byte(v))
		}
	}
	text(0x0a, r.key)
	number(0x10, r.create)
	number(0x18, r.mod)
	number(0x20, r.version)
	text(0x2a, r.value)
	number(0x30, r.lease)
	return b
}

// modelTest applies the same changes to a keyspace and to the model.
type modelTest struct {
	t       *testing.T
	rand    *rand.Rand
	keys    *mvcc.Keyspace
	model   *model
	disk    *memstore.Store
	batch   *store.Batch
	pending []pendingBatch // batches that are not committed yet
	index   uint64
}

type pendingBatch struct {
	rev   int64
	batch *store.Batch
}

func newModelTest(t *testing.T, r *rand.Rand) *modelTest {
	p := &modelTest{t: t, rand: r, model: newModel(), disk: memstore.New(), batch: &store.Batch{}}
	p.load()
	return p
}

func (p *modelTest) load() {
	p.t.Helper()
	reader, err := p.disk.Read()
	testkit.Must(p.t, err)
	defer reader.Close()
	o := mvcc.Options{
		CacheBytes: int64(p.rand.IntN(2000)) + 1, RecentRevisions: p.rand.IntN(20), BulkKeys: p.rand.IntN(4), PackAbove: p.rand.IntN(3),
		RecentBytes: p.rand.IntN(3) * 300, // one revision can exceed it, so that none stays in memory
	}
	if p.rand.IntN(2) == 0 {
		o.CacheBytes = 60 // a key whose value is in memory is not packed
	}
	workers, walkErr := mvcc.Workers{Count: 1 + p.rand.IntN(3), Run: mvcc.InParallel}, p.keys
	open := func(index *mvcc.LoadedIndex) *mvcc.Keyspace {
		return testkit.Value(mvcc.NewKeyspace(o, p.disk.Read, reader, func(mvcc.Key, int64) {}, index))(p.t)
	}
	p.keys = open(testkit.Value(mvcc.ReadIndex(o, p.disk.Read, workers))(p.t))
	if walkErr != nil {
		var onDisk store.KeySum
		reader.Scan(store.Key, nil, nil, func(key, _ []byte) bool { onDisk = onDisk.With(key); return true })
		saved, sum := p.saveIndex(walkErr)
		if sum != onDisk && walkErr.Swept() == walkErr.Compacted() {
			p.t.Fatal("the saved index has other rows than the store")
		}
		if read, _ := p.saveIndex(p.keys); sum == onDisk && !slices.EqualFunc(saved, read, bytes.Equal) {
			p.t.Fatalf("the saved index is\n%x, that of the store\n%x", saved, read)
		}
		if sum == onDisk && p.rand.IntN(2) == 0 {
			p.keys = open(mvcc.LoadSavedIndex(o, saved, workers))
		}
	}
	p.keys.SetBatch(p.batch)
}

func (p *modelTest) saveIndex(k *mvcc.Keyspace) (runs [][]byte, sum store.KeySum) {
	sum = testkit.Value(k.View().SaveIndex(func(run []byte) error { runs = append(runs, slices.Clone(run)); return nil }))(p.t)
	return runs, sum
}

func (p *modelTest) key() string { return string(rune('a' + p.rand.IntN(12))) }

func (p *modelTest) change() {
	w := p.keys.Begin()
	sub := int64(0)
	for range 1 + p.rand.IntN(3) {
		key := p.key()
		if p.rand.IntN(3) > 0 {
			value, lease := fmt.Sprint(p.rand.IntN(1000)), int64(p.rand.IntN(3))
			w.Put([]byte(key), []byte(value), lease)
			p.model.put(sub, key, value, lease)
			sub++
			continue
		}
		end := p.key()
		w.Delete(mvcc.Span{Key: []byte(key), End: []byte(end)}, func(mvcc.Key, int64) {})
		for _, k := range p.model.keys() {
			if k >= key && k < end && p.model.remove(sub, k) {
				sub++
			}
		}
	}
	rev, events := w.End()
	if sub > 0 {
		p.model.current++
	}
	changes := 0
	for _, e := range events {
		changes += e.Len()
	}
	if rev != p.model.current || changes != int(sub) {
		p.t.Fatalf("write ended at %d with %d events; want %d with %d", rev, changes, p.model.current, sub)
	}
}

func (p *modelTest) queueBatch() {
	if p.batch.Len() > 0 {
		p.pending = append(p.pending, pendingBatch{p.keys.Revision(), p.batch})
		p.batch = &store.Batch{}
		p.keys.SetBatch(p.batch)
	}
}

func (p *modelTest) flush() {
	p.queueBatch()
	for _, m := range p.pending {
		p.index++
		testkit.Must(p.t, p.disk.Commit(store.ConsistentIndex{Index: p.index, Term: 1}, m.batch))
		p.keys.MarkStored(m.rev)
	}
	p.pending = nil
}

func (p *modelTest) compact() {
	rev := p.model.compacted + int64(p.rand.IntN(6))
	err := p.keys.Compact(rev)
	switch {
	case rev <= p.model.compacted:
		if !errors.Is(err, mvcc.ErrCompacted) {
			p.t.Fatalf("compact at %d after %d: %v", rev, p.model.compacted, err)
		}
	case rev > p.model.current:
		if !errors.Is(err, mvcc.ErrFuture) {
			p.t.Fatalf("compact at %d, current %d: %v", rev, p.model.current, err)
		}
	case err != nil:
		p.t.Fatalf("compact at %d: %v", rev, err)
	default:
		if p.model.swept == p.model.compacted && rev > 0 {
			p.model.hashes[rev] = mvcc.CompactionHash{Revision: rev, Previous: p.model.compacted, Hash: p.model.hash(rev, true)}
		}
		p.model.compacted = rev
	}
}

// compare runs the same queries against the view and the model.
func (p *modelTest) compare(v *mvcc.View) {
	p.t.Helper()
	if v.Revision() != p.model.current || v.Compacted() != p.model.compacted {
		p.t.Fatalf("view at %d, compacted %d; want %d, %d", v.Revision(), v.Compacted(), p.model.current, p.model.compacted)
	}
	living := 0
	for _, k := range p.model.keys() {
		if _, ok := p.model.at(k, p.model.current); ok {
			living++
		}
	}
	if v.LiveKeys() != living {
		p.t.Fatalf("view at %d has %d living keys, want %d", v.Revision(), v.LiveKeys(), living)
	}
	rev := max(p.model.compacted, 1) + p.rand.Int64N(p.model.current-max(p.model.compacted, 1)+1)
	span := mvcc.Span{Key: []byte(p.key()), End: []byte{0}}
	page, err := v.Range(mvcc.Query{Span: span, Revision: rev})
	if err != nil {
		p.t.Fatalf("range at %d: %v", rev, err)
	}
	var want [][]byte
	for _, k := range p.model.keys() {
		if r, ok := p.model.at(k, rev); ok && k >= string(span.Key) {
			want = append(want, r.kv())
		}
	}
	if !slices.EqualFunc(page.KVs, want, bytes.Equal) || page.Count != int64(len(want)) {
		p.t.Fatalf("range from %q at %d (compacted %d):\n got %x\nwant %x", span.Key, rev, p.model.compacted, page.KVs, want)
	}
	p.compareFields(v, span, rev)
	p.compareEvents(v, span, rev)
}

func (p *modelTest) compareEvents(v *mvcc.View, span mvcc.Span, from int64) {
	p.t.Helper()
	var got, want []string
	var buffer mvcc.EventBuffer
	values := v.PreviousReader()
	defer values.Close()
	for next := (mvcc.Revision{Main: from}); next.Main <= v.Revision(); {
		buffer.Reset()
		result, err := v.Events(mvcc.EventQuery{
			Span: span, From: next, Buffer: &buffer,
			Match: []func(string) bool{nil, func(string) bool { return true }}[next.Main/4%2], // the index or a scan
			Skips: int(next.Main % 3), FinishRevision: true,
			Revisions: 1 + p.rand.IntN(5), Bytes: 1 + p.rand.IntN(200), RevisionBytes: 100 * int(next.Main%4),
		})
		groups, after := result.Groups, result.Next
		if err != nil {
			p.t.Fatalf("events from %v: %v", next, err)
		}
		if after.Main < next.Main || after.Main == next.Main && after.Sub <= next.Sub {
			p.t.Fatalf("events from %v did not advance", next)
		}
		next = after
		for _, g := range groups {
			for _, e := range g.Events {
				if p.model.removed(e.Revision()) {
					continue // It may or may not exist until it is swept.
				}
				previous, _, err := values.Previous(e)
				testkit.Must(p.t, err)
				got = append(got, fmt.Sprintf("%v %x %x", e.Revision(), e.KV(), previous))
			}
		}
	}
	for _, r := range p.model.rows {
		if r.main < from || r.key < string(span.Key) || !p.model.kept(r) {
			continue
		}
		var previous []byte
		if old, ok := p.model.at(r.key, r.main-1); ok && r.main-1 >= p.model.compacted && r.create != r.main {
			previous = old.kv()
		}
		kv := r.kv()
		if r.dead {
			kv = row{key: r.key, mod: r.main}.kv()
		}
		want = append(want, fmt.Sprintf("%v %x %x", mvcc.Revision{Main: r.main, Sub: r.sub}, kv, previous))
	}
	if !slices.Equal(got, want) {
		p.t.Fatalf("events from %d (compacted %d):\n got %v\nwant %v", from, p.model.compacted, got, want)
	}
}

func (p *modelTest) compareHash() {
	p.t.Helper()
	p.flush()
	rev := max(p.model.compacted, 1) + p.rand.Int64N(p.model.current-max(p.model.compacted, 1)+1)
	hash, compacted, at, err := p.keys.View().HashKV(rev)
	testkit.Must(p.t, err)
	if taken, ok := p.model.hashes[rev]; ok && compacted == taken.Previous {
		if hash != taken.Hash {
			p.t.Fatalf("hash of the compaction at %d: %d, want %d", rev, hash, taken.Hash)
		}
		return
	}
	if hash != p.model.hash(rev, false) || compacted != p.model.compacted || at != rev {
		p.t.Fatalf("hash at %d: %d (compacted %d, at %d); want %d (compacted %d)", rev, hash, compacted, at, p.model.hash(rev, false), p.model.compacted)
	}
}

// An oldView is a view with a copy of the model at its revision. It is valid until the next compaction or restart.
type oldView struct {
	view *mvcc.View
	test modelTest
}

func (p *modelTest) takeOldView() oldView {
	old := oldView{view: p.keys.View(), test: *p}
	old.test.model = new(*p.model)
	return old
}

func TestKeyspaceMatchesModel(t *testing.T) {
	testkit.Slow(t)
	s := *seed
	if s == 0 {
		s = testkit.FirstSeed()
	}
	for i := range uint64(20) {
		t.Logf("replay with -mvcc.seed=%d", s+i)
		p := newModelTest(t, rand.New(rand.NewPCG(s+i, 1)))
		old := p.takeOldView()
		for range 200 {
			switch p.rand.IntN(12) {
			case 0:
				p.compact()
			case 1, 2:
				if !hashAndSweep(t, p.keys, 1+p.rand.IntN(4)) {
					p.model.swept = p.model.compacted
				}
			case 3:
				p.flush()
			case 4:
				p.queueBatch()
			case 5:
				p.compareHash()
			case 6:
				if p.rand.IntN(4) == 0 { // Restart, which keeps only what is on disk.
					p.flush()
					p.load()
				}
			default:
				p.change()
			}
			if t.Failed() {
				return
			}
			p.compare(p.keys.View())
			if old.test.keys != p.keys || old.view.Compacted() != p.model.compacted {
				old = p.takeOldView()
			}
			old.test.compare(old.view)
		}
		if *seed != 0 {
			return
		}
	}
}
