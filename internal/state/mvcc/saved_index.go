package mvcc

import (
	"encoding/binary"
	"slices"
	"unsafe"

	"kvd/internal/base/threshold"
	"kvd/internal/storage/store"
)

// The index is saved as sorted runs, in the same format that ReadIndex builds from the rows at
// startup. All numbers are varints.
//
//	run:   rows, marks │ mark │ mark │ … │ the data of a sortedRun
//	mark:  offset │ length, key

// savedRunBytes is the size at which SaveIndex ends a run and writes it.
const savedRunBytes = threshold.SavedRunBytes

// SaveIndex serializes the index as a series of runs and calls write for each. A run is valid only
// during that call. SaveIndex returns the store.KeySum of the rows that the runs represent, which
// differs from the store's own sum while a compaction is removing rows. The writer must have
// stopped.
func (v *View) SaveIndex(write func(run []byte) error) (sum store.KeySum, err error) {
	s := indexSaver{bulk: v.bulkRows, seen: make([]int32, len(v.bulkRows))}
	flush := func() {
		if s.run.rows > 0 && err == nil {
			s.encoded = s.run.finish().appendTo(s.encoded[:0])
			err = write(s.encoded)
		}
	}
	v.index.scanBetween("", "", nil, func(leaf *node, _, _ int) bool {
		for i := range leaf.slots {
			s.addKey(&leaf.slots[i])
		}
		if len(s.run.data) >= savedRunBytes {
			flush()
		}
		return err == nil
	})
	flush()
	return s.sum, err
}

// indexSaver converts the keys of an index, given in order, into rows.
type indexSaver struct {
	run     runEncoder
	sum     store.KeySum
	bulk    []bulkRows
	seen    []int32 // number of keys seen so far for each element of bulk
	key     keyBuffer
	records []*record
	rowKey  []byte
	encoded []byte
}

func (s *indexSaver) addKey(from *slot) {
	if key := from.load(); key.isPacked() {
		prefix, suffix, numbers := key.packedName()
		w := numbers.row()
		s.key = s.key[:0]
		w.key = s.key.add(prefix, suffix)
		s.add(&w)
		return
	}
	e := from.read()
	for _, ref := range e.history.Load().all() {
		s.add(&row{key: e.key, ref: ref})
	}
	s.records = s.records[:0]
	for r := e.newest.Load(); r != nil; r = e.before(r) {
		s.records = append(s.records, r)
	}
	for i, r := range slices.Backward(s.records) {
		w := row{key: e.key, ref: r.ref()}
		if i == 0 && !r.tombstone { // for all other rows, loading needs only the reference
			w.create = r.create
			w.version = r.version
			w.lease = r.lease
			w.kvSize = r.kvSize
		}
		s.add(&w)
	}
}

func (s *indexSaver) add(w *row) {
	if w.ref.tombstone() {
		w.ref = s.ownTombstone(w.ref)
	}
	s.rowKey = w.ref.appendRowKey(s.rowKey[:0])
	s.sum = s.sum.With(s.rowKey)
	s.run.add(w)
}

// ownTombstone returns the row of a key's tombstone, given the reference that the key has in
// memory. The two can differ, because the keys of a bulk deletion may all share the first key's
// tombstone in memory. ownTombstone finds the row by counting the deletion's keys, so it must be
// called once for each of them, in key order.
func (s *indexSaver) ownTombstone(ref rowRef) rowRef {
	at := ref.revision()
	i, ok := findBulkRows(s.bulk, at)
	if !ok {
		return ref
	}
	s.seen[i]++
	return newRowRef(at.Main, s.bulk[i].first+s.seen[i]-1, true)
}

func (r sortedRun) appendTo(b []byte) []byte {
	b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(r.rows)), uint64(len(r.marks)))
	for _, m := range r.marks {
		b = appendString(binary.AppendUvarint(b, uint64(m.offset)), m.key)
	}
	return append(b, r.data...)
}

// LoadSavedIndex builds an index from the runs that SaveIndex wrote. The runs are decoded without
// bounds checks, so the caller must first verify that they are intact.
func LoadSavedIndex(o Options, saved [][]byte, w Workers) *LoadedIndex {
	runs := make([]sortedRun, len(saved))
	for i, b := range saved {
		r := blockReader{unsafe.Pointer(&b[0])}
		runs[i].rows = int(r.number())
		for range r.number() {
			offset := int(r.number())
			runs[i].marks = append(runs[i].marks, runMark{r.string(), offset})
		}
		runs[i].data = b[uintptr(r.p)-uintptr(unsafe.Pointer(&b[0])):]
	}
	return buildIndex(o, runs, w)
}
