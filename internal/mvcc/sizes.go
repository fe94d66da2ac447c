package mvcc

// Sizes visits the existing keys of span, in order, until visit returns false. It tells how many
// bytes the serialized KeyValue of each has, and takes that from the index: no value is read, unless
// the key has changed since the view was made.
func (v *View) Sizes(span Span, visit func(key string, bytes int) bool) (err error) {
	s := valueReader{view: v}
	defer s.close()
	walk(v.index, v.hashIndex, span, func(e *keyEntry) bool {
		r := e.recordAt(v.revision)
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
