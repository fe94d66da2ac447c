package mvcc

import "encoding/binary"

// deadRow is a row that a compaction will remove, because the key was changed or deleted
// after it.
type deadRow struct {
	ref         rowRef
	removableAt int64 // the first compaction that may remove it
}

// deadRowQueue is a queue of dead rows, ascending by removableAt. The rows are encoded as
// differences, which takes about five bytes for each.
type deadRowQueue struct {
	chunks          [][]byte
	count           int64
	head            int   // bytes of the first chunk that have been taken
	lastIn, lastOut int64 // removableAt of the last row pushed, and of the last one taken
}

const deadRowChunkBytes = 16 << 10

func (q *deadRowQueue) push(r deadRow) {
	last := len(q.chunks) - 1
	if last < 0 || cap(q.chunks[last])-len(q.chunks[last]) < 3*binary.MaxVarintLen64 {
		q.chunks = append(q.chunks, make([]byte, 0, deadRowChunkBytes))
		last++
	}
	b := binary.AppendUvarint(q.chunks[last], uint64(r.removableAt-q.lastIn))
	b = binary.AppendUvarint(b, uint64(r.removableAt-r.ref.main()))
	b = binary.AppendUvarint(b, uint64(r.ref.sub)<<1&^(2*tombstoneBit)|uint64(r.ref.sub>>31))
	q.chunks[last] = b
	q.lastIn = r.removableAt
	q.count++
}

// pop takes the first row, if a compaction at rev may remove it.
func (q *deadRowQueue) pop(rev int64) (row rowRef, ok bool) {
	if len(q.chunks) == 0 {
		return rowRef{}, false
	}
	b := q.chunks[0][q.head:]
	step, n := binary.Uvarint(b)
	at := q.lastOut + int64(step)
	if at > rev {
		return rowRef{}, false
	}
	age, m := binary.Uvarint(b[n:])
	sub, l := binary.Uvarint(b[n+m:])
	q.lastOut = at
	q.count--
	if q.head += n + m + l; q.head == len(q.chunks[0]) {
		q.chunks[0] = nil
		q.chunks, q.head = q.chunks[1:], 0
	}
	return newRowRef(at-int64(age), int32(sub>>1), sub&1 != 0), true
}

// due reports whether pop would return a row.
func (q *deadRowQueue) due(rev int64) bool {
	if len(q.chunks) == 0 {
		return false
	}
	step, _ := binary.Uvarint(q.chunks[0][q.head:])
	return q.lastOut+int64(step) <= rev
}
