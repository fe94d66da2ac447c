package watch

import (
	"log/slog"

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

// encoder caches two encodings of each event: one with the previous key-value pair and one without.
type encoder struct {
	view        *mvcc.View
	events      []*mvcc.Event
	logger      *slog.Logger
	remaining   int      // bytes that may still be encoded
	withoutPrev [][]byte // encoded events by index; nil until needed
	withPrev    [][]byte // like withoutPrev, but with prev_kv

	span mvcc.Span             // key range of the group that is being encoded
	bulk map[int32]encodedBulk // that group's bulk deletions, by index
}

// encodedBulk holds the events of a bulk deletion that are in one group's key range.
type encodedBulk struct {
	bytes []byte
	count int
}

// event returns the encoding of event i, or nil if it would exceed the encoder's limit.
func (enc *encoder) event(i int32, previous bool) []byte {
	e := enc.events[i]
	if e.Len() > 1 {
		return enc.bulkEvents(i, previous)
	}
	previous = previous && !e.Created()
	cache := &enc.withoutPrev
	if previous {
		cache = &enc.withPrev
	}
	if *cache == nil {
		*cache = make([][]byte, len(enc.events))
	}
	if (*cache)[i] == nil {
		(*cache)[i] = enc.append(nil, e, previous)
	}
	return (*cache)[i]
}

// bulkEvents returns the encoded events for the keys of bulk deletion i that are in enc.span.
func (enc *encoder) bulkEvents(i int32, previous bool) []byte {
	b, done := enc.bulk[i]
	if done {
		return b.bytes
	}
	for e := range enc.events[i].Within(enc.span) {
		b.bytes = enc.append(b.bytes, e, previous)
		b.count++
		if b.bytes == nil {
			return nil
		}
	}
	if enc.bulk == nil {
		enc.bulk = map[int32]encodedBulk{}
	}
	enc.bulk[i] = b
	return b.bytes
}

// append appends an encoded event to b. It returns nil if the event exceeds the encoder's limit.
// All later calls then return nil without checking whether their event would fit, because measuring
// an event costs as much as encoding it.
func (enc *encoder) append(b []byte, e *mvcc.Event, previous bool) []byte {
	if enc.remaining <= 0 {
		return nil
	}
	var before []byte
	if previous {
		before = prevKV(enc.view, e, enc.logger)
	}
	size := wire.SizeBytes(eventsField, e.Size(before))
	enc.remaining -= size
	if enc.remaining < 0 {
		return nil
	}
	if b == nil {
		b = make([]byte, 0, size)
	}
	return appendEvent(b, e, before)
}

func appendEvent(b []byte, e *mvcc.Event, previous []byte) []byte {
	return e.Append(wire.AppendLength(b, eventsField, e.Size(previous)), previous)
}

// prevKV returns the encoded key-value pair as it was before the event. As in etcd, it returns nil
// if that pair has been compacted.
func prevKV(view *mvcc.View, e *mvcc.Event, log *slog.Logger) []byte {
	before, ok, err := view.Previous(e)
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
	bytes, whole := 0, 0
	for at, i := range matched {
		if at > 0 && enc.revision(i) != enc.revision(matched[at-1]) {
			whole = at
		}
		encoded := enc.event(i, previous)
		bytes += len(encoded)
		if encoded == nil || bytes > maxBytes && whole > 0 {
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
		size += len(enc.event(i, previous))
		b.count += max(enc.bulk[i].count, 1)
	}
	if len(matched) == 1 {
		b.bytes = enc.event(matched[0], previous)
		return b
	}
	b.bytes = make([]byte, 0, size)
	for _, i := range matched {
		b.bytes = append(b.bytes, enc.event(i, previous)...)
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
