package store

import (
	"bytes"
	"iter"
	"slices"
)

// rowOverhead is what Bytes counts for each row in addition to its key and value.
const rowOverhead = 64

// Batch collects row changes for a commit. If a row is changed more than once, the last change
// wins. A Batch takes ownership of the slices that it is given, and is not safe for concurrent use.
// The zero value is an empty batch.
type Batch struct {
	groups []group
	rows   int
	bytes  int
}

// group holds the changes to one bucket, in the order in which they were made.
type group struct {
	bucket   Bucket
	rows     []row
	sorted   bool                      // the keys are strictly ascending
	sequence iter.Seq2[[]byte, []byte] // replaces rows if set; see PutSequence
}

type row struct {
	key, value []byte
	deleted    bool
}

// Put sets a row.
func (b *Batch) Put(bucket Bucket, key, value []byte) {
	b.add(bucket, row{key: key, value: value})
}

// PutSequence sets rows that are generated lazily during the commit. The sequence runs in the
// committer's goroutine, possibly more than once. It must yield ascending keys, and it may reuse a
// key's buffer for the next key. Len and Bytes count the whole sequence as one empty row.
func (b *Batch) PutSequence(bucket Bucket, rows iter.Seq2[[]byte, []byte]) {
	b.groups = append(b.groups, group{bucket: bucket, sequence: rows})
	b.rows++
	b.bytes += rowOverhead
}

// Delete removes a row; the row need not exist.
func (b *Batch) Delete(bucket Bucket, key []byte) {
	b.add(bucket, row{key: key, deleted: true})
}

// Len returns the number of rows.
func (b *Batch) Len() int { return b.rows }

// Bytes returns the approximate memory usage of the batch.
func (b *Batch) Bytes() int { return b.bytes }

// Change is a put or a deletion of one row.
type Change struct {
	Bucket     Bucket
	Key, Value []byte
	Deleted    bool
}

// Changes yields the changes in the order in which a commit writes them. A key is valid until the
// next one is yielded.
func (b *Batch) Changes(yield func(Change) bool) {
	for i := range b.groups {
		g := &b.groups[i]
		for r := range g.all {
			if !yield(Change{Bucket: g.bucket, Key: r.key, Value: r.value, Deleted: r.deleted}) {
				return
			}
		}
	}
}

// maxPreallocatedRows is the maximum number of rows for which Next allocates capacity.
const maxPreallocatedRows = 64

// Next returns an empty batch whose capacity is based on the size of b, because consecutive batches
// tend to be similar in size.
func (b *Batch) Next() *Batch {
	next := &Batch{}
	if len(b.groups) == 1 {
		rows := make([]row, 0, min(len(b.groups[0].rows), maxPreallocatedRows))
		next.groups = []group{{bucket: b.groups[0].bucket, rows: rows, sorted: true}}
	}
	return next
}

func (b *Batch) add(bucket Bucket, r row) {
	g := b.group(bucket)
	if n := len(g.rows); n > 0 && bytes.Compare(g.rows[n-1].key, r.key) >= 0 {
		g.sorted = false
	}
	g.rows = append(g.rows, r)
	b.rows++
	b.bytes += len(r.key) + len(r.value) + rowOverhead
}

// group returns the group for the bucket, creating it if necessary. It searches backward, because
// most calls use the same bucket as the previous call.
func (b *Batch) group(bucket Bucket) *group {
	for i := len(b.groups) - 1; i >= 0; i-- {
		if g := &b.groups[i]; g.bucket == bucket {
			if g.sequence != nil { // later changes must be written after the sequence
				break
			}
			return g
		}
	}
	b.groups = append(b.groups, group{bucket: bucket, sorted: true})
	return &b.groups[len(b.groups)-1]
}

// all yields the last change of each row, in key order. A key is valid until the next one is yielded.
func (g *group) all(yield func(row) bool) {
	if g.sequence != nil {
		g.sequence(func(key, value []byte) bool { return yield(row{key: key, value: value}) })
		return
	}
	g.sortRows()
	slices.Values(g.rows)(yield)
}

// sortRows sorts the changes by key and keeps only the last change of each key, so that a commit
// traverses the tree once from left to right.
func (g *group) sortRows() {
	if g.sorted {
		return
	}
	slices.SortStableFunc(g.rows, func(a, b row) int { return bytes.Compare(a.key, b.key) })
	kept := g.rows[:0]
	for i, r := range g.rows {
		if i+1 < len(g.rows) && bytes.Equal(r.key, g.rows[i+1].key) {
			continue
		}
		kept = append(kept, r)
	}
	clear(g.rows[len(kept):])
	g.rows = kept
	g.sorted = true
}
