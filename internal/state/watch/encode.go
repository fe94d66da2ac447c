package watch

import (
	"log/slog"
	"slices"

	"kvd/internal/base/wire"
	"kvd/internal/state/mvcc"
)

// eventsField is the field number of WatchResponse.events. Events are encoded with their tag, so
// that they can be appended to the other fields of any response.
const eventsField = 11

// batch holds the encoded events of one message, in whole revisions. It is immutable, and is shared
// by all watchers that want exactly these events.
type batch struct {
	// revision is for the response header. The watcher must have all events up to it after this
	// batch, because some clients resume from the header's revision.
	revision int64
	count    int    // number of events
	bytes    []byte // WatchResponse.events fields
	large    *Large // if not nil, replaces bytes and represents one revision
}

// cost returns the bytes that the batch is charged in a sink. A Large uses almost no memory, but
// has a nominal cost so that a sink cannot queue an unlimited number of them.
func (b *batch) cost() int {
	if b.large != nil {
		return smallMessageBytes
	}
	return len(b.bytes) + messageOverhead
}

// encoder builds batches in two passes. The method fitting measures events, and batch then writes them
// directly into one allocation. Each event counts toward the limit once with its previous key-value
// pair and once without, however many batches contain it.
type encoder struct {
	values    mvcc.PreviousReader // open only during fitting
	events    []*mvcc.Event
	logger    *slog.Logger
	remaining int // bytes that may still be encoded

	withoutPrev, withPrev encoding

	span mvcc.Span             // key range of the group that is being encoded
	bulk map[int32]encodedBulk // that group's bulk deletions, by index
}

// encoding holds what is known about the events in one of their two forms. Each slice has an element for
// each event, or is nil until it is needed.
type encoding struct {
	sizes    []int    // 0 if not measured yet
	previous [][]byte // the values that were measured; a later read could miss them because of a compaction
	alone    [][]byte // the bytes of batches that have only this event
}

// element returns the element for event i in a slice of an encoding, which it allocates if necessary.
func element[T any](enc *encoder, s *[]T, i int32) *T {
	if *s == nil {
		*s = make([]T, len(enc.events))
	}
	return &(*s)[i]
}

// encodedBulk holds the events of a bulk deletion that are in one group's key range.
type encodedBulk struct {
	bytes []byte
	count int
}

// encodingOf returns the form of event e for a group that does or does not want previous values.
func (enc *encoder) encodingOf(e *mvcc.Event, previous bool) *encoding {
	if previous && !e.Created() {
		return &enc.withPrev
	}
	return &enc.withoutPrev
}

// size returns the encoded size of event i, or 0 if it would exceed the encoder's limit.
func (enc *encoder) size(i int32, previous bool) int {
	e := enc.events[i]
	if e.Len() > 1 {
		return len(enc.bulkEvents(i, previous))
	}
	form := enc.encodingOf(e, previous)
	size := element(enc, &form.sizes, i)
	if *size == 0 {
		var before []byte
		*size, before = enc.measure(e, form == &enc.withPrev)
		if before != nil {
			*element(enc, &form.previous, i) = before
		}
	}
	return *size
}

// append appends event i, which must have been measured, to b.
func (enc *encoder) append(b []byte, i int32, previous bool) []byte {
	e := enc.events[i]
	if e.Len() > 1 {
		return append(b, enc.bulk[i].bytes...)
	}
	var before []byte
	if form := enc.encodingOf(e, previous); form.previous != nil {
		before = form.previous[i]
	}
	return appendEvent(b, e, before)
}

// alone returns the shared encoding of event i, which must have been measured.
func (enc *encoder) alone(i int32, previous bool) []byte {
	e := enc.events[i]
	if e.Len() > 1 {
		return enc.bulk[i].bytes
	}
	form := enc.encodingOf(e, previous)
	b := element(enc, &form.alone, i)
	if *b == nil {
		*b = enc.append(make([]byte, 0, form.sizes[i]), i, previous)
	}
	return *b
}

// bulkEvents returns the encoded events for the keys of bulk deletion i that are in enc.span.
func (enc *encoder) bulkEvents(i int32, previous bool) []byte {
	b, done := enc.bulk[i]
	if done {
		return b.bytes
	}
	for e := range enc.events[i].Within(enc.span) {
		size, before := enc.measure(e, previous)
		if size == 0 {
			return nil
		}
		b.bytes = appendEvent(slices.Grow(b.bytes, size), e, before)
		b.count++
	}
	if enc.bulk == nil {
		enc.bulk = map[int32]encodedBulk{}
	}
	enc.bulk[i] = b
	return b.bytes
}

// measure charges an event to the encoder's limit, and returns its encoded size and its previous value.
// The size is 0 if the event exceeds the limit. All later calls then return 0 without checking whether
// their event would fit, because that may have to read a value.
func (enc *encoder) measure(e *mvcc.Event, previous bool) (size int, before []byte) {
	if enc.remaining <= 0 {
		return 0, nil
	}
	if previous {
		before = prevKV(&enc.values, e, enc.logger)
	}
	size = wire.SizeBytes(eventsField, e.Size(before))
	enc.remaining -= size
	if enc.remaining < 0 {
		return 0, nil
	}
	return size, before
}

func appendEvent(b []byte, e *mvcc.Event, previous []byte) []byte {
	return e.Append(wire.AppendLength(b, eventsField, e.Size(previous)), previous)
}

// prevKV returns the encoded key-value pair as it was before the event. As in etcd, it returns nil
// if that pair has been compacted.
func prevKV(values *mvcc.PreviousReader, e *mvcc.Event, log *slog.Logger) []byte {
	before, ok, err := values.Previous(e)
	if err != nil {
		log.Error("sending a watch event without prev_kv because the previous value cannot be read",
			"revision", e.Revision().String(), "error", err)
	}
	if err != nil || !ok {
		return nil
	}
	return before
}

// fitting returns how many of the matched events fit into a message of maxBytes. It never splits a
// revision. The first revision may be larger than maxBytes, but if it exceeds the encoder's limit,
// fitting returns 0. Previous values count toward the size, because some clients reject messages
// larger than 4 MiB.
func (enc *encoder) fitting(matched []int32, previous bool, maxBytes int) int {
	defer enc.values.Close()
	bytes, whole := 0, 0
	for at, i := range matched {
		if at > 0 && enc.revision(i) != enc.revision(matched[at-1]) {
			whole = at
		}
		size := enc.size(i, previous)
		bytes += size
		if size == 0 || bytes > maxBytes && whole > 0 {
			return whole
		}
	}
	return len(matched)
}

// batch builds a batch from the matched events. There must be at least one, and enc.fitting must have
// reported that they fit. Batches that contain the same single event share its bytes.
func (enc *encoder) batch(matched []int32, previous bool) batch {
	b := batch{revision: enc.revision(matched[len(matched)-1])}
	size := 0
	for _, i := range matched {
		size += enc.size(i, previous)
		b.count += max(enc.bulk[i].count, 1)
	}
	if len(matched) == 1 {
		b.bytes = enc.alone(matched[0], previous)
		return b
	}
	b.bytes = make([]byte, 0, size)
	for _, i := range matched {
		b.bytes = enc.append(b.bytes, i, previous)
	}
	return b
}

// historyBatches is like batch, for all of a watcher's remaining events before revision next. It
// returns one batch if merge is true, and otherwise one for each revision.
func (enc *encoder) historyBatches(matched []int32, previous, merge bool, next int64) (batches []batch) {
	if merge {
		b := enc.batch(matched, previous)
		b.revision = next - 1
		return []batch{b}
	}
	for len(matched) > 0 {
		later := enc.eventsFrom(matched, enc.revision(matched[0])+1)
		batches = append(batches, enc.batch(matched[:len(matched)-len(later)], previous))
		matched = later
	}
	return batches
}

// revision returns the main revision of event i.
func (enc *encoder) revision(i int32) int64 { return enc.events[i].Revision().Main }

// allEvents returns the indexes of all events.
func (enc *encoder) allEvents() []int32 {
	all := make([]int32, len(enc.events))
	for i := range all {
		all[i] = int32(i)
	}
	return all
}

// eventsFrom returns the matched events that belong to revision rev or later.
func (enc *encoder) eventsFrom(matched []int32, rev int64) []int32 {
	for at, i := range matched {
		if enc.revision(i) >= rev {
			return matched[at:]
		}
	}
	return nil
}
