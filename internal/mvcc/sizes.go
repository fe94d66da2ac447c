package mvcc

import "sort"

// Sizes visits the existing keys of span, in order, until visit returns false. It tells how many
// bytes the serialized KeyValue of each has, and takes that from the index: no value is read, unless
// the key has changed since the view was made.
func (v *View) Sizes(span Span, visit func(key string, bytes int) bool) (err error) {
	s := valueReader{view: v}
	defer s.close()
	walk(v.index, v.hashIndex, span, func(e *keyEntry) bool {
		r := v.recordAt(e, v.revision)
		if r == nil || r.tombstone {
			return true
		}
		if !r.partial {
			return visit(e.key, int(r.kvSize))
		}
		var kv []byte
		kv, err = s.load(r)
		return err == nil && visit(e.key, len(kv))
	})
	if v.TooOld() {
		return ErrViewTooOld
	}
	return err
}

// countedOneByOne is up to how many keys a walk is faster than two searches.
const countedOneByOne = 64

// Count returns how many keys of the index lie in span, with deleted ones that no compaction has
// removed yet: a walk visits them all. It takes some microseconds, however many there are.
func (v *View) Count(span Span) (n int) {
	walk(v.index, v.hashIndex, span, func(*keyEntry) bool {
		n++
		return n < countedOneByOne
	})
	switch {
	case n < countedOneByOne:
		return n
	case span.Open():
		return v.index.Len() - v.rank(span.Key)
	}
	return v.rank(span.End) - v.rank(span.Key)
}

// rank returns how many keys of the index are less than key.
func (v *View) rank(key []byte) int {
	return sort.Search(v.index.Len(), func(i int) bool {
		e, _ := v.index.GetAt(i)
		return e.key >= string(key)
	})
}

// NewestBytes returns the size of the newest KeyValues in span, also of those that are newer than
// the view. It reads no value.
func (v *View) NewestBytes(span Span) (bytes int64) {
	walk(v.index, v.hashIndex, span, func(e *keyEntry) bool {
		bytes += int64(e.newest.Load().kvSize)
		return true
	})
	return bytes
}
