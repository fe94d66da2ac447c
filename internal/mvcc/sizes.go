package mvcc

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
		if r.kind != partial {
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

// Count returns how many keys of the index lie in span, with deleted ones that no compaction has
// removed yet: a walk visits them all. It takes some microseconds, however many there are.
func (v *View) Count(span Span) int {
	keys, _ := v.index.count(span.asRange())
	return keys
}

// CountLive is Count without the deleted keys.
func (v *View) CountLive(span Span) int {
	_, live := v.index.count(span.asRange())
	return live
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
