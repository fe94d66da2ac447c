package mvcc

import (
	"cmp"

	"kvd/internal/base/wire"
)

// Sizes visits the existing keys in span, in order, with the size of each key's serialized
// KeyValue, until visit returns false. The sizes come from the index. Sizes reads a value only if
// the key has changed since the view was created.
func (v *View) Sizes(span Span, visit func(key string, bytes int) bool) error {
	return v.eachRecord(span, func(key string, r *record) bool { return visit(key, int(r.kvSize)) })
}

// DataSizes is like Sizes, but counts only the bytes of each key and its value.
func (v *View) DataSizes(span Span, visit func(key string, bytes int) bool) error {
	return v.eachRecord(span, func(key string, r *record) bool {
		field := int(r.kvSize) - encodedSize(len(key), r.create, r.main, r.version, 0, r.lease)
		value := max(field, 0)
		for value > 0 && wire.SizeBytes(fieldValue, value) > field { // Subtract the field's tag and length.
			value--
		}
		return visit(key, len(key)+value)
	})
}

// eachRecord visits the existing keys in span with records that are not partial.
func (v *View) eachRecord(span Span, visit func(key string, r *record) bool) (err error) {
	s := valueReader{view: v}
	defer s.close()
	walk(v.index, v.hashIndex, span, func(e *keyEntry) bool {
		r := v.recordAt(e, v.revision)
		if r == nil || r.tombstone {
			return true
		}
		if r.kind != partial {
			return visit(e.key, r)
		}
		var encoded []byte
		if encoded, err = s.load(r); err != nil {
			return false
		}
		var kv KeyValue
		kv, err = Parse(encoded)
		whole := record{main: kv.Mod, create: kv.Create, version: kv.Version, lease: kv.Lease, kvSize: uint32(len(encoded))}
		return err == nil && visit(e.key, &whole)
	})
	if v.TooOld() {
		return ErrViewTooOld
	}
	return err
}

// Count returns the number of index keys in span. It includes deleted keys that have not been
// compacted yet, because a scan has to visit those too. It takes a few microseconds, regardless of
// the result.
func (v *View) Count(span Span) int {
	keys, _ := v.index.count(span.asRange())
	return keys
}

// CountLive is like Count, but excludes deleted keys.
func (v *View) CountLive(span Span) int {
	_, live := v.index.count(span.asRange())
	return live
}

// NewestBytes returns the total size of the newest KeyValues in span, even of those that are newer
// than the view. It reads no values.
func (v *View) NewestBytes(span Span) (bytes int64) {
	walk(v.index, v.hashIndex, span, func(e *keyEntry) bool {
		bytes += int64(e.newest.Load().kvSize)
		return true
	})
	return bytes
}

// RangeBytes returns the number of bytes that Range would report to Meter.Gathered for q, without
// building the result. It reads a value only if its record has moved to the history. For a sorted
// query with a limit, it assumes that the returned values are of average size.
func (v *View) RangeBytes(q Query) (bytes int64, err error) {
	rev, err := v.resolveRevision(q.Revision)
	if err != nil || q.CountOnly {
		return 0, err
	}
	s := valueReader{view: v}
	defer s.close()
	var found, matches, values, keys int64
	maxCount := q.fetchLimit()
	walkErr := s.walk(q.Span, func(e *keyEntry) bool {
		r := v.recordAt(e, rev)
		if r == nil || r.tombstone {
			return true
		}
		size := int(r.kvSize)
		if r.kind == partial {
			var kv []byte
			if kv, err = s.load(r); err == nil {
				size = len(kv)
				err = s.complete(r)
			}
			if err != nil {
				return false
			}
		}
		if !q.excludes(r) {
			matches++
			values += int64(size) + kvOverhead
			keys += int64(encodedSize(len(e.key), r.create, r.main, r.version, 0, r.lease)) + kvOverhead
		}
		found++
		return found < maxCount
	})
	bytes = values
	if q.KeysOnly {
		bytes = keys
	}
	if q.Limit > 0 && matches > q.Limit {
		bytes = bytes / matches * q.Limit
	}
	if q.Target == ByValue { // The sort loads all values, and the result reuses them.
		if !q.KeysOnly {
			bytes = 0
		}
		bytes += values
	}
	return bytes, cmp.Or(err, walkErr)
}
