package store

import (
	"bytes"
	"encoding/binary"
	"slices"
	"sync"
)

// Mem is an in-memory store for tests. It behaves like a File.
type Mem struct {
	mu     sync.Mutex
	live   *memState
	closed bool
}

// memState is one version of the rows. It becomes immutable once a Reader uses it, and the next
// commit then works on a copy.
type memState struct {
	rows   map[Bucket][]row // in key order
	shared bool
}

// NewMem returns an empty store.
func NewMem() *Mem {
	return &Mem{live: &memState{rows: map[Bucket][]row{}}}
}

// Commit applies the batches, in order, and records the consistent index.
func (m *Mem) Commit(s ConsistentIndex, batches ...*Batch) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return ErrClosed
	}
	if m.live.shared {
		next := &memState{rows: make(map[Bucket][]row, len(m.live.rows))}
		for bucket, rows := range m.live.rows {
			next.rows[bucket] = slices.Clone(rows)
		}
		m.live = next
	}
	for _, b := range batches {
		for i := range b.groups {
			g := &b.groups[i]
			for r := range g.all {
				r.key = slices.Clone(r.key)
				m.live.set(g.bucket, r)
			}
		}
	}
	m.live.set(Meta, row{key: []byte(indexKey), value: binary.BigEndian.AppendUint64(nil, s.Index)})
	if s.Term > 0 {
		m.live.set(Meta, row{key: []byte(termKey), value: binary.BigEndian.AppendUint64(nil, s.Term)})
	}
	return nil
}

// Read returns a Reader of the current state.
func (m *Mem) Read() (Reader, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return nil, ErrClosed
	}
	m.live.shared = true
	return memReader{m.live}, nil
}

// Close prevents new readers from being opened. Open readers remain usable.
func (m *Mem) Close() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.closed = true
	return nil
}

func (t *memState) set(bucket Bucket, r row) {
	rows := t.rows[bucket]
	at, found := find(rows, r.key)
	switch {
	case r.deleted && found:
		rows = slices.Delete(rows, at, at+1)
	case r.deleted:
	case found:
		rows[at] = r
	default:
		rows = slices.Insert(rows, at, r)
	}
	t.rows[bucket] = rows
}

func find(rows []row, key []byte) (int, bool) {
	return slices.BinarySearchFunc(rows, key, func(r row, key []byte) int { return bytes.Compare(r.key, key) })
}

type memReader struct{ t *memState }

func (r memReader) Value(bucket Bucket, key []byte) []byte {
	rows := r.t.rows[bucket]
	at, found := find(rows, key)
	if !found {
		return nil
	}
	return nonNil(rows[at].value)
}

func (r memReader) Scan(bucket Bucket, from, to []byte, visit func(key, value []byte) bool) {
	rows := r.t.rows[bucket]
	at, _ := find(rows, from)
	for _, row := range rows[at:] {
		if to != nil && bytes.Compare(row.key, to) >= 0 || !visit(row.key, nonNil(row.value)) {
			return
		}
	}
}

func (r memReader) ConsistentIndex() ConsistentIndex { return readConsistentIndex(r.Value) }

func (r memReader) Close() error { return nil }

// nonNil converts nil to an empty slice, because a nil value means that the row does not exist.
func nonNil(value []byte) []byte {
	if value == nil {
		return []byte{}
	}
	return value
}
