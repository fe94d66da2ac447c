package mvcc

import "bytes"

const (
	// maxChunkBytes and maxChunkEvents limit the allocations of an EventBuffer. Each is enough for a typical
	// watch response.
	maxChunkBytes  = 2 << 20
	maxChunkEvents = 8 << 10
	// maxBufferedRowBytes is the size above which a row gets its own allocation, so that little of a chunk is wasted.
	maxBufferedRowBytes = 64 << 10
)

// EventBuffer is the memory for the results of event queries. A caller that only encodes the events can
// reuse it, and then reads history almost without allocating. The zero value is ready to use. It is not
// safe for concurrent use.
type EventBuffer struct {
	selected []*Event // the results' events, in order
	events   []Event  // the newest chunk of events that were read from rows
	rows     []byte   // the newest chunk of their keys and values
}

// Reset invalidates all results that use the buffer, including the keys and KeyValues of their events.
func (b *EventBuffer) Reset() {
	clear(b.selected)
	clear(b.events)
	b.selected = b.selected[:0]
	b.events = b.events[:0]
	b.rows = b.rows[:0]
}

func (b *EventBuffer) newEvent() *Event { return &extend(&b.events, 1, maxChunkEvents)[0] }

func (b *EventBuffer) copyRow(value []byte) []byte {
	if len(value) > maxBufferedRowBytes {
		return bytes.Clone(value)
	}
	return append(extend(&b.rows, len(value), maxChunkBytes)[:0], value...)
}

// extend returns n more elements of a chunk. It replaces a full chunk with an empty one of twice the size,
// up to maxSize, so the elements that it returned earlier stay where they are.
func extend[T any](chunk *[]T, n, maxSize int) []T {
	if n > cap(*chunk)-len(*chunk) {
		*chunk = make([]T, 0, max(n, min(2*cap(*chunk), maxSize)))
	}
	at := len(*chunk)
	*chunk = (*chunk)[:at+n]
	return (*chunk)[at : at+n : at+n]
}
