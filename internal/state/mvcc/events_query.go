package mvcc

import (
	"fmt"
	"slices"

	"kvd/internal/base/threshold"
	"kvd/internal/base/wire"
	"kvd/internal/storage/store"
)

// EventQuery selects events from the history, and limits how many are read at once.
type EventQuery struct {
	Span              Span
	From              Revision
	NoPuts, NoDeletes bool
	// Match, if not nil, selects among the keys of Span, and forces a scan. It must not retain its
	// argument.
	Match func(key string) bool

	Revisions int // stop after this many revisions that have events
	Bytes     int // stop at the end of a revision once the KeyValues total this size
	// RevisionBytes stops in the middle of a revision once its events use this much memory. Zero
	// means that revisions are never split.
	RevisionBytes int

	// Skips stops the query once it has examined this many other changes, plus skipsPerEvent for
	// each event that it has found. Zero means no limit. The revision in which it stops is
	// left out entirely, so the query may make no progress, unless FinishRevision is set.
	Skips          int
	FinishRevision bool

	Buffer *EventBuffer // if not nil, holds the result, which is then valid only until Buffer.Reset
}

const (
	// skipsPerEvent is about how many changes can be skipped for the cost of delivering one event.
	skipsPerEvent = 16
	// A skipped row counts once more for each skipBytes of its size, because fewer large rows share
	// a disk read.
	skipBytes = 1 << 10
	// eventOverhead is the approximate size of an Event, excluding its KeyValue.
	eventOverhead = 128
)

// EventResult is the result of an EventQuery.
type EventResult struct {
	Groups []*RevisionEvents // single-key events
	Cost   int               // the events' size in memory, plus an equivalent for the skipped changes
	// Next is the position at which to continue. Next.Sub is 0 unless the last revision has more
	// events. Next.Main is greater than the view's revision once all events have been read.
	Next   Revision
	Sparse bool // the query stopped because of EventQuery.Skips
}

// Events reads events from the history. For a span with few keys, it finds them in the index.
// Otherwise it scans all changes since q.From.
//
// The error is ErrCompacted if the events have been compacted. It is ErrViewTooOld if a later
// compaction may have removed them, and the caller must then retry with a newer view.
func (v *View) Events(q EventQuery) (EventResult, error) {
	if q.From.Main < v.compacted {
		return EventResult{}, ErrCompacted
	}
	if v.tooOldFor(q.From.Main) {
		return EventResult{}, ErrViewTooOld
	}
	if q.Buffer == nil {
		q.Buffer = &EventBuffer{}
	}
	keys := 1
	if !q.Span.Single() {
		keys, _ = v.index.count(q.Span)
	}
	if q.Match != nil || keys > indexedSpanKeys {
		return v.collectEvents(q, (*eventCollector).scan)
	}
	// If the span has most of the changes, a scan is up to twice as fast. A limited scan is tried first
	// if that is likely, or if the attempt costs less than visiting the keys.
	if q.Skips > 0 && (keys > q.Skips || v.changesOften(q.Span, q.From.Main)) {
		if result, err := v.collectEvents(q, (*eventCollector).scan); !result.Sparse {
			return result, err
		}
	}
	return v.collectEvents(q, (*eventCollector).lookUp)
}

// collectEvents executes a whole query with one method.
func (v *View) collectEvents(q EventQuery, method func(*eventCollector) error) (EventResult, error) {
	c := eventCollector{view: v, query: q, recent: v.recent.through(v.revision), result: EventResult{Next: q.From}}
	defer c.close()
	err := method(&c)
	if v.tooOldFor(q.From.Main) {
		return EventResult{}, ErrViewTooOld
	}
	if err != nil {
		return EventResult{}, fmt.Errorf("read history: %w", err)
	}
	if !c.full {
		c.result.Next = Revision{Main: max(v.revision+1, q.From.Main)}
	}
	return c.result, nil
}

// eventCollector executes an EventQuery.
type eventCollector struct {
	view   *View
	query  EventQuery
	recent []*RevisionEvents // the view's newest revisions; all earlier ones are on disk
	reader store.Reader      // nil until a row is needed
	rowKey []byte            // reused by rowOf

	result       EventResult
	current      int  // number of events of the revision being read, which are the last in query.Buffer
	currentBytes int  // memory used by those events
	kvBytes      int  // counts toward query.Bytes
	skips        int  // counts toward query.Skips
	full         bool // a limit has been reached
}

// scan examines every change, first on disk and then in memory.
func (c *eventCollector) scan() error {
	if c.query.From.Main < c.firstRecent() {
		if err := c.scanRows(); err != nil {
			return err
		}
	}
	for _, group := range c.recent[searchRevision(c.recent, c.result.Next.Main):] {
		if c.full {
			break
		}
		c.addRecent(group)
	}
	return nil
}

// firstRecent returns the first revision that is not read from the store.
func (c *eventCollector) firstRecent() int64 {
	if len(c.recent) == 0 {
		return c.view.revision + 1
	}
	return c.recent[0].Revision
}

func (c *eventCollector) scanRows() (err error) {
	threshold.Crossed(threshold.StoredEvents)
	if err := c.open(); err != nil {
		return err
	}
	var last int64
	end := Revision{Main: c.firstRecent()}
	c.reader.Scan(store.Key, c.query.From.AppendRowKey(nil), end.AppendRowKey(nil), func(k, value []byte) bool {
		rev, tombstone, parseErr := ParseRowKey(k)
		if parseErr != nil {
			err = parseErr
			return false
		}
		if rev.Main != last && last != 0 {
			c.endRevision(last)
		}
		last = rev.Main
		if !c.full {
			err = c.addRow(rev, tombstone, value)
		}
		return err == nil && !c.full
	})
	if last != 0 {
		c.endRevision(last)
	}
	return err
}

// addRow adds the event of a row, or skips the row if the query does not select it.
func (c *eventCollector) addRow(rev Revision, tombstone bool, value []byte) error {
	isSelected := !c.filters(tombstone)
	if isSelected {
		key, err := keyOfRow(rev, value)
		if err != nil {
			return err
		}
		isSelected = c.query.Span.Contains(key) && c.matches(stringOf(key))
	}
	if !isSelected {
		c.skip(1 + len(value)/skipBytes)
		return nil
	}
	value = c.query.Buffer.copyRow(value)
	kv, err := Parse(value)
	if err != nil {
		return fmt.Errorf("row %v: %w", rev, err)
	}
	e := c.query.Buffer.newEvent()
	*e = Event{key: stringOf(kv.Key), revision: rev, create: kv.Create, tombstone: tombstone, rowValue: value}
	c.add(e)
	return nil
}

// keyOfRow returns the key of a serialized KeyValue, without decoding the fields that follow it.
func keyOfRow(rev Revision, value []byte) ([]byte, error) {
	r := wire.Read(value)
	for r.Next() {
		if r.IsBytes(fieldKey) {
			return r.Bytes, nil
		}
	}
	if err := r.Err(); err != nil {
		return nil, fmt.Errorf("row %v: parse key-value: %w", rev, err)
	}
	return nil, nil
}

// addRecent adds the events of an in-memory revision.
func (c *eventCollector) addRecent(group *RevisionEvents) {
	from := c.firstSub(group.Revision)
	for _, e := range group.Events {
		span := c.query.Span
		before := from - e.revision.Sub
		if before >= int64(e.Len()) {
			continue
		}
		if before > 0 { // a bulk deletion was split here, so this key is in the span
			span = Span{Key: []byte(e.bulk.keys[before].key.key()), End: span.End}
		}
		c.skip(1)
		for single := range e.Within(span) {
			if c.full || c.filters(e.tombstone) {
				break
			}
			if c.matches(single.key) {
				c.add(single)
			}
		}
		if c.full {
			return
		}
	}
	c.endRevision(group.Revision)
}

// firstSub returns the position of the first change of revision rev that the query selects.
func (c *eventCollector) firstSub(rev int64) int64 {
	if rev == c.query.From.Main {
		return c.query.From.Sub
	}
	return 0
}

// filters reports whether the query excludes this type of event.
func (c *eventCollector) filters(isDelete bool) bool {
	return isDelete && c.query.NoDeletes || !isDelete && c.query.NoPuts
}

func (c *eventCollector) matches(key string) bool { return c.query.Match == nil || c.query.Match(key) }

// add adds an event, or ends the query if the revision must be split before that event.
func (c *eventCollector) add(e *Event) {
	if maxBytes := c.query.RevisionBytes; maxBytes > 0 && c.currentBytes >= maxBytes {
		c.endRevision(e.revision.Main)
		c.result.Next = e.revision
		c.full = true
		return
	}
	c.query.Buffer.selected = append(c.query.Buffer.selected, e)
	c.current++
	size := e.kvSize()
	c.currentBytes += size + eventOverhead
	c.kvBytes += size
	c.skips -= skipsPerEvent
}

// skip counts examined changes, and abandons the current revision if there are too many.
func (c *eventCollector) skip(n int) {
	c.skips += n
	c.result.Cost += n * eventOverhead / skipsPerEvent
	if c.isSparse() && !c.query.FinishRevision {
		c.result.Sparse = true
		c.full = true
	}
}

func (c *eventCollector) isSparse() bool { return c.query.Skips > 0 && c.skips > c.query.Skips }

// endRevision completes revision rev, unless the query has already ended.
func (c *eventCollector) endRevision(rev int64) {
	if c.full {
		return
	}
	r := &c.result
	if c.current > 0 {
		selected := c.query.Buffer.selected
		r.Groups = append(r.Groups, &RevisionEvents{Revision: rev, Events: slices.Clip(selected[len(selected)-c.current:])})
		r.Cost += c.currentBytes
		c.current = 0
		c.currentBytes = 0
	}
	r.Next = Revision{Main: rev + 1}
	r.Sparse = c.isSparse()
	c.full = r.Sparse || len(r.Groups) >= c.query.Revisions || c.kvBytes >= c.query.Bytes
}

// open opens c.reader if necessary. The reader is newer than c.recent, so it has all earlier rows.
func (c *eventCollector) open() (err error) {
	if c.reader == nil {
		c.reader, err = c.view.openReader()
	}
	return err
}

func (c *eventCollector) close() {
	if c.reader != nil {
		c.reader.Close()
	}
}
