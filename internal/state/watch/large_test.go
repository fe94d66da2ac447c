package watch

import (
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/state/mvcc"
	"kvd/internal/testkit"
)

// fill puts the given number of keys below "a", with values of the given size.
func (k *keyspace) fill(keys, size int) {
	k.write(func(w *mvcc.WriteTxn) {
		for i := range keys {
			w.Put(fmt.Appendf(nil, "a%05d", i), make([]byte, size), 0)
		}
	})
}

func (k *keyspace) removeAll() int64 {
	return k.write(func(w *mvcc.WriteTxn) { w.Delete(prefix("a"), func(mvcc.Key, int64) {}) })
}

func TestLargeRevisionIsNotQueuedInSink(t *testing.T) {
	for _, c := range []struct {
		name       string
		keys, size int
		stored     bool
	}{
		{"many keys", 5000, 1, false},
		{"many keys from the store", 5000, 1, true},
		{"few large values", 20, 10 << 10, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			k := newKeyspace(t, Options{LargeBytes: 50 << 10})
			k.fill(c.keys, c.size)
			k.run()
			s, small := k.hub.NewSink(), k.hub.NewSink()
			w := k.watch(s, Spec{Span: prefix("a"), PrevKV: true})
			one := k.watch(small, Spec{Span: mvcc.Span{Key: []byte("a00007")}, PrevKV: true})
			rev := k.removeAll()
			k.put("a", "after")
			k.expect(s, Created, w)
			m := k.expect(s, Events, w)
			if m.Large == nil || len(m.Encoded) > 0 || m.Revision != rev {
				t.Fatalf("a message of %d bytes at revision %d", len(m.Encoded), m.Revision)
			}
			if c.stored {
				for range 2000 { // until the deletion is no longer recent
					k.put("z", strings.Repeat("z", 5000))
				}
				k.flush()
			}
			events := k.decodeLarge(m.Large, 30<<10)
			for i, e := range events {
				if string(e.Kv.Key) != fmt.Sprintf("a%05d", i) || e.Kv.ModRevision != rev || len(e.PrevKv.GetValue()) != c.size {
					t.Fatalf("event %d is %v", i, e)
				}
			}
			if len(events) != c.keys {
				t.Errorf("%d events for %d keys", len(events), c.keys)
			}
			if after := k.decode(k.expect(s, Events, w)); len(after) != 1 || after[0].Kv.ModRevision != rev+1 {
				t.Errorf("it is followed by %v", after)
			}
			k.expect(small, Created, one)
			if m := k.expect(small, Events, one); m.Count != 1 {
				t.Errorf("the watcher of one key gets %d events", m.Count)
			}
		})
	}
}

func TestCompactedLargeRevisionReturnsErrCompacted(t *testing.T) {
	k := newKeyspace(t, Options{LargeBytes: 1000})
	k.fill(100, 100)
	k.run()
	s := k.hub.NewSink()
	w := k.watch(s, Spec{Span: prefix("a"), PrevKV: true})
	k.removeAll()
	k.expect(s, Created, w)
	large := k.expect(s, Events, w).Large
	part := testkit.Value(large.NextPart(t.Context(), 1000))(t)
	k.compact(k.put("b", ""))
	if _, err := large.Encode(t.Context(), part); !errors.Is(err, mvcc.ErrCompacted) {
		t.Errorf("encoding: %v", err)
	}
	if _, err := large.NextPart(t.Context(), 1000); !errors.Is(err, mvcc.ErrCompacted) {
		t.Errorf("measuring: %v", err)
	}
}

func TestSnapshotCancelsNoWatcher(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k := newKeyspace(t, Options{LargeBytes: 1000})
		k.fill(100, 100)
		k.run()
		s := k.hub.NewSink()
		w := k.watch(s, Spec{Span: prefix("a"), PrevKV: true})
		k.removeAll()
		k.expect(s, Created, w)
		large := k.expect(s, Events, w).Large
		k.flush()
		k.keys.InvalidateViews()
		r := testkit.Value(k.mem.Read())(t)
		defer r.Close()
		installed := testkit.Value(mvcc.Load(mvcc.Options{}, k.mem.Read, r, func(mvcc.Key, int64) {}))(t)
		time.AfterFunc(time.Second, func() { k.shown.Store(installed.View()) })
		if events := k.decodeLarge(large, 1000); len(events) != 100 || len(events[99].PrevKv.GetValue()) != 100 {
			t.Errorf("got %d events: %v", len(events), events)
		}
	})
}

func TestCatchUpSurvivesSnapshotInstall(t *testing.T) {
	k := newKeyspace(t, Options{})
	rev := k.put("a", "v")
	k.flush()
	k.keys.InvalidateViews()
	r := testkit.Value(k.mem.Read())(t)
	defer r.Close()
	installed := testkit.Value(mvcc.Load(mvcc.Options{}, k.mem.Read, r, func(mvcc.Key, int64) {}))(t).View()
	var reads atomic.Int64
	k.hub.source = func() *mvcc.View {
		if reads.Add(1) < 100 {
			return k.shown.Load()
		}
		return installed
	}
	k.run()
	s := k.hub.NewSink()
	w := k.watch(s, Spec{Span: prefix("a"), From: rev})
	k.expect(s, Created, w)
	k.expect(s, Events, w)
}
