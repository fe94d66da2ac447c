// Package mvcc implements the multi-version key-value store. It keeps an in-memory index of every
// revision of every key since the last compaction, and stores the values in rows on disk. It serves
// range reads and watch events at any of those revisions.
//
// One goroutine, the writer, modifies a Keyspace. Any number of goroutines may read its Views
// without locking. The package starts no goroutines and reads no clock, and it does not interpret
// leases, permissions or requests. DESIGN.md explains how readers run concurrently with the writer,
// and how the package uses unsafe.
package mvcc

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
)

var (
	// ErrCompacted is returned when the requested revision is older than the last compaction.
	ErrCompacted = errors.New("required revision has been compacted")
	// ErrFuture is returned when the requested revision has not been written yet.
	ErrFuture = errors.New("required revision is a future revision")
	// ErrViewTooOld is returned when a later compaction has begun to remove data that the view
	// needs, or when a snapshot is replacing the keyspace. The caller must retry with a newer view.
	ErrViewTooOld = errors.New("the view was invalidated by a compaction")
)

// Revision identifies a change in the history of the keyspace.
type Revision struct {
	Main int64 // incremented by every transaction that changes something
	Sub  int64 // position of the change in its transaction, starting at 0
}

func (r Revision) String() string { return fmt.Sprintf("%d_%d", r.Main, r.Sub) }

const (
	revisionBytes   = 17  // main, '_', sub
	tombstoneBytes  = 18  // revisionBytes plus tombstoneSuffix
	tombstoneSuffix = 't' // last byte of a tombstone's row key
)

// AppendRowKey appends the row key of r in etcd's format: main and sub as 8 bytes
// big-endian, with an underscore between them.
func (r Revision) AppendRowKey(b []byte) []byte {
	b = binary.BigEndian.AppendUint64(b, uint64(r.Main))
	b = append(b, '_')
	return binary.BigEndian.AppendUint64(b, uint64(r.Sub))
}

// ParseRowKey parses a row key of the "key" bucket.
func ParseRowKey(k []byte) (rev Revision, tombstone bool, err error) {
	if len(k) != revisionBytes && (len(k) != tombstoneBytes || k[revisionBytes] != tombstoneSuffix) || k[8] != '_' {
		return rev, false, fmt.Errorf("row key %x is not a revision", k)
	}
	rev.Main = int64(binary.BigEndian.Uint64(k))
	rev.Sub = int64(binary.BigEndian.Uint64(k[9:]))
	if rev.Main < 0 || rev.Sub < 0 {
		return rev, false, fmt.Errorf("row key %x is a negative revision", k)
	}
	return rev, len(k) == tombstoneBytes, nil
}

// Span is a range of keys in etcd's notation. If End is empty, the span is the single key Key. If
// End is {0}, it is all keys >= Key. Otherwise it is [Key, End).
type Span struct{ Key, End []byte }

// AllKeys returns the span of all keys.
func AllKeys() Span { return Span{End: []byte{0}} }

// Single reports whether the span is a single key.
func (s Span) Single() bool { return len(s.End) == 0 }

// Open reports whether the span has no upper bound.
func (s Span) Open() bool { return len(s.End) == 1 && s.End[0] == 0 }

// asRange returns an equivalent span whose End is not empty.
func (s Span) asRange() Span {
	if s.Single() {
		s.End = append(slices.Clip(s.Key), 0)
	}
	return s
}

// bounds returns the span as [start, end), where an empty string means unbounded. The span must not
// be a single key.
func (s Span) bounds() (start, end string) {
	if s.Open() {
		return string(s.Key), ""
	}
	return string(s.Key), string(s.End)
}

// Contains reports whether key lies in the span.
func (s Span) Contains(key []byte) bool {
	switch {
	case s.Single():
		return bytes.Equal(key, s.Key)
	case s.Open():
		return bytes.Compare(key, s.Key) >= 0
	default:
		return bytes.Compare(key, s.Key) >= 0 && bytes.Compare(key, s.End) < 0
	}
}

// containsString is like Contains, but takes a string and does not copy it. Watchers call it for
// every event that they filter.
func (s Span) containsString(key string) bool {
	switch {
	case s.Single():
		return key == string(s.Key)
	case s.Open():
		return key >= string(s.Key)
	default:
		return key >= string(s.Key) && key < string(s.End)
	}
}

// Empty reports whether no key can lie in the span.
func (s Span) Empty() bool {
	return !s.Single() && !s.Open() && bytes.Compare(s.Key, s.End) >= 0
}
