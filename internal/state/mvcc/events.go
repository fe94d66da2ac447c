package mvcc

import (
	"fmt"
	"sync/atomic"

	"kvd/internal/base/threshold"
	"kvd/internal/base/wire"
	"kvd/internal/storage/store"
)

// Event describes a change to one key, or a bulk deletion of many keys (see Len), for watchers. It
// is immutable and safe for concurrent use.
type Event struct {
	entry     *keyEntry // nil if the event was read from a row
	key       string
	revision  Revision
	create    int64
	tombstone bool
	rowValue  []byte        // a serialized KeyValue; unused for a tombstone
	bulk      *bulkDeletion // nil for a single-key event
}

// RevisionEvents holds the events of one main revision, in order.
type RevisionEvents struct {
	Revision int64
	Events   []*Event
	records  []*record // one per event; writer only; nil after retire
	bytes    int       // memory that the events keep alive; writer only
}

// newRevisionEvents returns a RevisionEvents whose first event is first, with record r. Most
// revisions have only one event, so it uses a single allocation.
func newRevisionEvents(first Event, r *record) *RevisionEvents {
	box := &struct {
		group   RevisionEvents
		event   Event
		events  [1]*Event
		records [1]*record
	}{event: first}
	box.events[0] = &box.event
	box.records[0] = r
	box.group = RevisionEvents{Revision: r.main, Events: box.events[:], records: box.records[:]}
	return &box.group
}

// sharedEvents holds Keyspace.recent as it was when the newest view was created. All views share it. If
// each view had its own list, every slow read would keep retired events and their values in memory.
type sharedEvents struct {
	groups atomic.Pointer[[]*RevisionEvents]
}

// through returns the revisions up to rev that are in memory. The other revisions up to rev are on disk.
func (s *sharedEvents) through(rev int64) []*RevisionEvents {
	groups := *s.groups.Load()
	return groups[:searchRevision(groups, rev+1)]
}

// Key returns the key that was changed.
func (e *Event) Key() string { return e.key }

// Revision returns the revision of the change.
func (e *Event) Revision() Revision { return e.revision }

// Delete reports whether the key was deleted.
func (e *Event) Delete() bool { return e.tombstone }

// Created reports whether the key did not exist before.
func (e *Event) Created() bool { return !e.tombstone && e.create == e.revision.Main }

// KV returns the serialized KeyValue that watchers see. The caller must not modify it. For a
// deletion it contains only the key and the mod revision.
func (e *Event) KV() []byte {
	if !e.tombstone {
		return e.rowValue
	}
	return encode(e.key, 0, e.revision.Main, 0, nil, 0)
}

// kvSize returns the length of the result of KV.
func (e *Event) kvSize() int {
	if !e.tombstone {
		return len(e.rowValue)
	}
	return encodedSize(len(e.key), 0, e.revision.Main, 0, 0, 0)
}

// Previous returns the serialized KeyValue that the key had before the event's revision.
// It returns false if the key did not exist, or if that revision was compacted.
func (v *View) Previous(e *Event) (kv []byte, ok bool, err error) {
	if e.Created() || e.revision.Main-1 < v.compacted {
		return nil, false, nil
	}
	entry := e.entry
	if entry == nil {
		if entry = findEntry(v.index, v.hashIndex, bytesOf(e.key)); entry == nil {
			return nil, false, nil
		}
	}
	r := orPartial(entry.find(e.revision.Main - 1))
	if r == nil || r.tombstone {
		return nil, false, nil
	}
	s := valueReader{view: v}
	defer s.close()
	kv, err = s.kv(r)
	if err == ErrViewTooOld { //nolint:errorlint // kv does not wrap it
		return nil, false, nil
	}
	return kv, err == nil, err
}

// EventLimit limits how much one call to Events returns.
type EventLimit struct {
	Revisions int // stop after this many revisions that have events
	Bytes     int // stop at the end of a revision once the KeyValues total this size
	// RevisionBytes stops in the middle of a revision once its events use this much memory. Zero
	// means that revisions are never split.
	RevisionBytes int
}

// Events returns the single-key events in span, starting at the given position. It also returns the
// position at which to continue. next.Sub is 0 unless the last revision has more events. next.Main
// is greater than v.Revision() once all events have been read.
//
// The error is ErrCompacted if the events have been compacted. It is ErrViewTooOld if a later
// compaction may have removed them, and the caller must then retry with a newer view.
func (v *View) Events(span Span, from Revision, limit EventLimit) (groups []*RevisionEvents, next Revision, err error) {
	if from.Main < v.compacted {
		return nil, from, ErrCompacted
	}
	if v.tooOldFor(from.Main) {
		return nil, from, ErrViewTooOld
	}
	recent := v.recent.through(v.revision)
	first := v.revision + 1
	if len(recent) > 0 {
		first = recent[0].Revision
	}
	g := eventCollector{span: span, limit: limit, next: from}
	if from.Main < first {
		if err := v.collectRows(&g, from, first); err != nil {
			return nil, from, err
		}
		if v.tooOldFor(from.Main) {
			return nil, from, ErrViewTooOld
		}
	}
	for _, group := range recent[searchRevision(recent, g.next.Main):] {
		if g.full {
			break
		}
		g.addRevision(group)
	}
	if !g.full {
		g.next = Revision{Main: v.revision + 1}
	}
	return g.groups, g.next, nil
}

// eventCollector collects events up to its limits.
type eventCollector struct {
	span         Span
	limit        EventLimit
	groups       []*RevisionEvents
	current      []*Event // events of the revision being read
	currentBytes int      // memory used by current
	bytes        int
	next         Revision
	full         bool
}

// eventOverhead is the approximate size of an Event, excluding its KeyValue.
const eventOverhead = 128

// add adds an event. It returns false, without adding e, if the revision must be split before e.
func (c *eventCollector) add(e *Event) bool {
	if maxBytes := c.limit.RevisionBytes; maxBytes > 0 && c.currentBytes >= maxBytes {
		c.endRevision(e.revision.Main)
		c.next = e.revision
		c.full = true
		return false
	}
	c.current = append(c.current, e)
	c.currentBytes += e.kvSize() + eventOverhead
	c.bytes += e.kvSize()
	return true
}

// addRevision adds the events of an in-memory revision, starting at c.next.
func (c *eventCollector) addRevision(group *RevisionEvents) {
	var from int64
	if group.Revision == c.next.Main {
		from = c.next.Sub
	}
	for _, e := range group.Events {
		span := c.span
		before := from - e.revision.Sub
		if before >= int64(e.Len()) {
			continue
		}
		if before > 0 { // a bulk deletion was split here, so this key is in the span
			span = Span{Key: []byte(e.bulk.keys[before].key.key()), End: span.End}
		}
		for single := range e.Within(span) {
			if !c.add(single) {
				return
			}
		}
	}
	c.endRevision(group.Revision)
}

// endRevision completes revision rev.
func (c *eventCollector) endRevision(rev int64) {
	if len(c.current) > 0 {
		c.groups = append(c.groups, &RevisionEvents{Revision: rev, Events: c.current})
		c.current = nil
		c.currentBytes = 0
	}
	c.next = Revision{Main: rev + 1}
	c.full = len(c.groups) >= c.limit.Revisions || c.bytes >= c.limit.Bytes
}

// collectRows reads the events of the revisions in [from, to) from the store.
func (v *View) collectRows(g *eventCollector, from Revision, to int64) error {
	threshold.Crossed(threshold.StoredEvents)
	reader, err := v.openReader()
	if err != nil {
		return fmt.Errorf("read history: %w", err)
	}
	defer reader.Close()
	var parseErr error
	var last int64
	reader.Scan(store.Key, from.AppendRowKey(nil), Revision{Main: to}.AppendRowKey(nil), func(k, value []byte) bool {
		rev, tombstone, err := ParseRowKey(k)
		if err != nil {
			parseErr = err
			return false
		}
		if rev.Main != last && last != 0 {
			g.endRevision(last)
			if g.full {
				return false
			}
		}
		last = rev.Main
		f, err := Parse(value)
		if err != nil {
			parseErr = fmt.Errorf("row %v: %w", rev, err)
			return false
		}
		if !g.span.Contains(f.Key) {
			return true
		}
		return g.add(&Event{
			key: string(f.Key), revision: rev, create: f.Create, tombstone: tombstone, rowValue: append([]byte(nil), value...),
		})
	})
	if parseErr != nil {
		return fmt.Errorf("read history: %w", parseErr)
	}
	if !g.full && last != 0 {
		g.endRevision(last)
	}
	return nil
}

// Field numbers of mvccpb.Event.
const (
	eventType     = 1
	eventKV       = 2
	eventPrevious = 3
)

// Append appends the serialized mvccpb.Event to b. It includes previous as prev_kv unless previous
// is nil.
func (e *Event) Append(b, previous []byte) []byte {
	b = wire.AppendLength(wire.AppendBool(b, eventType, e.tombstone), eventKV, e.kvSize())
	if e.tombstone {
		b = wire.AppendInt(wire.AppendNonEmpty(b, fieldKey, e.key), fieldMod, uint64(e.revision.Main))
	} else {
		b = append(b, e.rowValue...)
	}
	if previous != nil {
		b = wire.AppendBytes(b, eventPrevious, previous)
	}
	return b
}

// Size returns the number of bytes that Append appends.
func (e *Event) Size(previous []byte) int {
	n := wire.SizeBytes(eventKV, e.kvSize())
	if e.tombstone {
		n += wire.SizeInt(eventType, 1)
	}
	if previous != nil {
		n += wire.SizeBytes(eventPrevious, len(previous))
	}
	return n
}
