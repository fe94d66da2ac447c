// Package memstore is an in-memory replacement for store.File in tests. The conformance tests of
// package store check that the two behave alike.
package memstore

import (
	"bytes"
	"encoding/binary"
	"slices"
	"sync"

	"kvd/internal/storage/store"
)

// Store is an in-memory store. It is safe for concurrent use.
type Store struct {
	mu     sync.Mutex
	live   *version
	closed bool
}

// version is one version of the rows. It becomes immutable once a Reader uses it, and the next
// commit then works on a copy.
type version struct {
	rows   map[store.Bucket][]row // in key order
	shared bool
}

type row struct{ key, value []byte }

// New returns an empty store.
func New() *Store {
	return &Store{live: &version{rows: map[store.Bucket][]row{}}}
}

// Commit applies the batches, in order, and records the consistent index.
func (s *Store) Commit(at store.ConsistentIndex, batches ...*store.Batch) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return store.ErrClosed
	}
	if s.live.shared {
		next := &version{rows: make(map[store.Bucket][]row, len(s.live.rows))}
		for bucket, rows := range s.live.rows {
			next.rows[bucket] = slices.Clone(rows)
		}
		s.live = next
	}
	for _, b := range batches {
		for c := range b.Changes {
			c.Key = slices.Clone(c.Key)
			s.live.apply(c)
		}
	}
	s.live.setNumber(store.IndexKey, at.Index)
	if at.Term > 0 {
		s.live.setNumber(store.TermKey, at.Term)
	}
	return nil
}

// Read returns a Reader of the current state.
func (s *Store) Read() (store.Reader, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return nil, store.ErrClosed
	}
	s.live.shared = true
	return reader{s.live}, nil
}

// Close prevents new readers from being opened. Open readers remain usable.
func (s *Store) Close() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed = true
	return nil
}

func (v *version) apply(c store.Change) {
	rows := v.rows[c.Bucket]
	at, found := find(rows, c.Key)
	switch {
	case c.Deleted && found:
		rows = slices.Delete(rows, at, at+1)
	case c.Deleted:
	case found:
		rows[at] = row{c.Key, c.Value}
	default:
		rows = slices.Insert(rows, at, row{c.Key, c.Value})
	}
	v.rows[c.Bucket] = rows
}

// setNumber sets a row of the meta bucket.
func (v *version) setNumber(key string, n uint64) {
	v.apply(store.Change{Bucket: store.Meta, Key: []byte(key), Value: binary.BigEndian.AppendUint64(nil, n)})
}

func find(rows []row, key []byte) (int, bool) {
	return slices.BinarySearchFunc(rows, key, func(r row, key []byte) int { return bytes.Compare(r.key, key) })
}

type reader struct{ *version }

func (r reader) Value(bucket store.Bucket, key []byte) []byte {
	rows := r.rows[bucket]
	at, found := find(rows, key)
	if !found {
		return nil
	}
	return nonNil(rows[at].value)
}

func (r reader) Scan(bucket store.Bucket, from, to []byte, visit func(key, value []byte) bool) {
	rows := r.rows[bucket]
	at, _ := find(rows, from)
	for _, row := range rows[at:] {
		if to != nil && bytes.Compare(row.key, to) >= 0 || !visit(row.key, nonNil(row.value)) {
			return
		}
	}
}

func (r reader) ConsistentIndex() store.ConsistentIndex {
	return store.ConsistentIndex{Index: r.number(store.IndexKey), Term: r.number(store.TermKey)}
}

// number returns the number in a row of the meta bucket, or 0 if the row holds none.
func (r reader) number(key string) uint64 {
	value := r.Value(store.Meta, []byte(key))
	if len(value) != 8 {
		return 0
	}
	return binary.BigEndian.Uint64(value)
}

func (r reader) Close() error { return nil }

// nonNil converts nil to an empty slice, because a nil value means that the row does not exist.
func nonNil(value []byte) []byte {
	if value == nil {
		return []byte{}
	}
	return value
}
