package mvcc

// chunkItems is the number of items in a chunk of a fifo.
const chunkItems = 1024

// fifo is a queue that releases the memory of popped items. It grows in chunks, because copying a
// long queue would temporarily double its memory.
type fifo[T any] struct {
	chunks [][]T // all but the last are full
	head   int   // items already popped from the first chunk
}

func (q *fifo[T]) push(v T) {
	last := len(q.chunks) - 1
	if last < 0 || len(q.chunks[last]) == chunkItems {
		q.chunks = append(q.chunks, make([]T, 0, chunkItems))
		last++
	}
	q.chunks[last] = append(q.chunks[last], v)
}

func (q *fifo[T]) len() int {
	if len(q.chunks) == 0 {
		return 0
	}
	return (len(q.chunks)-1)*chunkItems + len(q.chunks[len(q.chunks)-1]) - q.head
}

// at returns item i, counted from the front.
func (q *fifo[T]) at(i int) T {
	i += q.head
	return q.chunks[i/chunkItems][i%chunkItems]
}

func (q *fifo[T]) front() (v T, ok bool) {
	if q.len() == 0 {
		return v, false
	}
	return q.at(0), true
}

func (q *fifo[T]) pop() {
	var zero T
	q.chunks[0][q.head] = zero
	q.head++
	if q.head < len(q.chunks[0]) {
		return
	}
	q.head = 0
	if len(q.chunks) == 1 {
		q.chunks[0] = q.chunks[0][:0]
		return
	}
	q.chunks[0] = nil
	q.chunks = q.chunks[1:]
}
