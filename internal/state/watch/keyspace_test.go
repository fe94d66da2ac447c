package watch

import (
	"context"
	"log/slog"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memstore"
)

// keyspace is a keyspace in memory with a hub.
type keyspace struct {
	t        testing.TB
	keys     *mvcc.Keyspace
	mem      *memstore.Store
	batch    *store.Batch // receives the rows that are not flushed yet
	index    uint64
	shown    atomic.Pointer[mvcc.View]
	hub      *Hub
	history  []*mvcc.Event
	rowsRead atomic.Int64
}

func newKeyspace(t testing.TB, o Options) *keyspace {
	t.Helper()
	k := &keyspace{t: t, mem: memstore.New(), batch: &store.Batch{}}
	r, err := k.mem.Read()
	testkit.Must(t, err)
	defer r.Close()
	// Without a cache, stored events are read from the store.
	k.keys, err = mvcc.Load(mvcc.Options{CacheBytes: -1, BulkKeys: 2, PackAbove: 1}, k.openReader, r, func(mvcc.Key, int64) {})
	testkit.Must(t, err)
	k.keys.SetBatch(k.batch)
	k.shown.Store(k.keys.View())
	k.hub = New(o, k.shown.Load, slog.New(slog.DiscardHandler), prometheus.NewRegistry())
	return k
}

func (k *keyspace) openReader() (store.Reader, error) {
	r, err := k.mem.Read()
	return countingReader{r, &k.rowsRead}, err
}

// countingReader counts the rows that are read.
type countingReader struct {
	store.Reader
	rows *atomic.Int64
}

func (r countingReader) Value(bucket store.Bucket, key []byte) []byte {
	r.rows.Add(1)
	return r.Reader.Value(bucket, key)
}

func (r countingReader) Scan(bucket store.Bucket, from, to []byte, visit func(key, value []byte) bool) {
	r.Reader.Scan(bucket, from, to, func(key, value []byte) bool {
		r.rows.Add(1)
		return visit(key, value)
	})
}

// run starts the hub and stops it at the end of the test.
func (k *keyspace) run() {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error)
	go func() { done <- k.hub.Run(ctx) }()
	k.t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			k.t.Error(err)
		}
	})
}

// write runs one transaction and publishes its events.
func (k *keyspace) write(change func(*mvcc.WriteTxn)) int64 {
	w := k.keys.Begin()
	change(w)
	rev, events := w.End()
	view := k.keys.View()
	k.shown.Store(view)
	for _, e := range events {
		k.history = slices.AppendSeq(k.history, e.Within(mvcc.AllKeys()))
	}
	if len(events) > 0 {
		k.hub.Publish(view, rev, events)
	}
	return rev
}

func (k *keyspace) put(key, value string) int64 {
	return k.write(func(w *mvcc.WriteTxn) { w.Put([]byte(key), []byte(value), 0) })
}

func (k *keyspace) remove(key string) int64 {
	return k.write(func(w *mvcc.WriteTxn) { w.Delete(mvcc.Span{Key: []byte(key)}, func(mvcc.Key, int64) {}) })
}

// flush stores all events, so that history is read from the store.
func (k *keyspace) flush() {
	batch := k.batch
	k.batch = &store.Batch{}
	k.keys.SetBatch(k.batch)
	k.index++
	testkit.Must(k.t, k.mem.Commit(store.ConsistentIndex{Index: k.index, Term: 1}, batch))
	k.keys.MarkStored(k.keys.Revision())
	k.keys.Settle(1000, nil)
	k.shown.Store(k.keys.View())
}

func (k *keyspace) compact(rev int64) {
	testkit.Must(k.t, k.keys.Compact(rev))
	k.flush() // Compact waits until its rows are stored
	for more := true; more; {
		if h := k.keys.PendingHash(); h != nil {
			for left := true; left; {
				var err error
				if left, err = h.Step(100); err != nil {
					k.t.Fatal(err)
				}
			}
			k.keys.FinishHash(h)
		}
		more = k.keys.Sweep(100, 100)
	}
	k.flush()
}

func (k *keyspace) watch(s *Sink, spec Spec) *Watcher {
	k.t.Helper()
	w := testkit.Value(k.hub.Watch(spec, s, nil))(k.t)
	return w
}

const waitLimit = time.Minute

// next waits for the sink's next message.
func (k *keyspace) next(s *Sink) *Message {
	k.t.Helper()
	deadline := time.After(waitLimit)
	for {
		if m := s.Take(); m != nil {
			return m
		}
		select {
		case <-s.Ready():
		case <-deadline:
			k.t.Fatal("no message came")
		}
	}
}

func (k *keyspace) expect(s *Sink, kind Kind, of *Watcher) *Message {
	k.t.Helper()
	m := k.next(s)
	if m.Kind != kind || m.Watcher != of {
		k.t.Fatalf("got message of kind %d for %p, want kind %d for %p", m.Kind, m.Watcher, kind, of)
	}
	return m
}

// expectRevisions expects one message for each of the revisions, and returns their events.
func (k *keyspace) expectRevisions(s *Sink, of *Watcher, revisions ...int64) (all []*mvccpb.Event) {
	k.t.Helper()
	for _, rev := range revisions {
		m := k.expect(s, Events, of)
		events := k.decode(m)
		first, last := events[0].Kv.ModRevision, events[len(events)-1].Kv.ModRevision
		if first != rev || last != rev || m.Revision != rev {
			k.t.Fatalf("got revisions %d to %d with %d in the header, want only %d", first, last, m.Revision, rev)
		}
		all = append(all, events...)
	}
	return all
}

// settle waits until the hub has distributed all events, or is idle because they have no watchers.
func (k *keyspace) settle() {
	k.t.Helper()
	k.until(func() bool {
		k.hub.mu.Lock()
		defer k.hub.mu.Unlock()
		k.hub.inbox.mu.Lock()
		defer k.hub.inbox.mu.Unlock()
		return k.hub.distributed >= k.shown.Load().Revision() || k.hub.inbox.idle
	})
}

func (k *keyspace) until(holds func() bool) {
	k.t.Helper()
	testkit.Eventually(k.t, "the hub gets there", holds)
}

// decode reads the events of a message as a client would.
func (k *keyspace) decode(m *Message) []*mvccpb.Event {
	k.t.Helper()
	if m.Large != nil {
		return k.decodeLarge(m.Large, 100)
	}
	r := &pb.WatchResponse{}
	testkit.Must(k.t, proto.Unmarshal(m.Encoded, r))
	if len(r.Events) != m.Count {
		k.t.Fatalf("message of %d events says %d", len(r.Events), m.Count)
	}
	return r.Events
}

// decodeLarge reads the events of a large revision in parts of at most the given size.
func (k *keyspace) decodeLarge(l *Large, most int) (events []*mvccpb.Event) {
	k.t.Helper()
	for p := (Part{}); !p.Last; {
		if p = testkit.Value(l.NextPart(k.t.Context(), most))(k.t); p.Count > 1 && p.Bytes > most {
			k.t.Fatalf("a part has %d bytes, at most %d were asked for", p.Bytes, most)
		}
		if p.Count > 0 {
			b := testkit.Value(l.Encode(k.t.Context(), p))(k.t)
			if len(b) != p.Bytes {
				k.t.Fatalf("a part of %d bytes says %d", len(b), p.Bytes)
			}
			events = append(events, k.decode(&Message{Encoded: b, Count: p.Count})...)
		}
	}
	return events
}

func prefix(key string) mvcc.Span {
	end := []byte(key)
	end[len(end)-1]++
	return mvcc.Span{Key: []byte(key), End: end}
}
