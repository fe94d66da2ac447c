package mvcc

import (
	"sync/atomic"

	"kvd/internal/base/wire"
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

// PreviousReader reads the values that events have replaced. It opens the store at most once for many
// events, and must be closed before its caller waits for anything. It may be used again after Close.
type PreviousReader struct{ values valueReader }

// PreviousReader returns a reader for events up to the view's revision.
func (v *View) PreviousReader() PreviousReader { return PreviousReader{valueReader{view: v}} }

// Close releases the store.
func (p *PreviousReader) Close() { p.values.close() }

// Previous returns the serialized KeyValue that the key had before the event's revision.
// It returns false if the key did not exist, or if that revision was compacted.
func (p *PreviousReader) Previous(e *Event) (kv []byte, ok bool, err error) {
	v := p.values.view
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
	kv, err = p.values.kv(r)
	if err == ErrViewTooOld { //nolint:errorlint // kv does not wrap it
		return nil, false, nil
	}
	return kv, err == nil, err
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
