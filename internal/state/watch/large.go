package watch

import (
	"context"
	"errors"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/base/threshold"
	"kvd/internal/base/wire"
	"kvd/internal/state/mvcc"
)

// Large is a placeholder for a watcher's events of one revision, used when their total size exceeds
// Options.LargeBytes. It holds no events. The sender measures a part with NextPart, reserves memory
// for it, and then calls Encode. After an error the watcher has missed events, and must be ended
// with Fail. A Large is not safe for concurrent use.
type Large struct {
	watcher *Watcher
	next    mvcc.Revision // position of the first event of the next part
}

// Part describes consecutive events of a Large.
type Part struct {
	Bytes, Count int
	Last         bool // this is the last part

	first mvcc.Revision
}

// largeStepBytes is how much of a large revision is read per acquisition of Options.Processors.
const largeStepBytes = threshold.LargeStepBytes

// newViewPoll is how often a Large polls for a new view after its view has become too old. During a
// snapshot installation, the new view appears after a sync of the data directory.
const newViewPoll = 5 * time.Millisecond

// NextPart measures the next part: as many events as fit into maxBytes, and at least one if any is
// left. It returns mvcc.ErrCompacted if the events have been compacted.
func (l *Large) NextPart(ctx context.Context, maxBytes int) (Part, error) {
	p := Part{Last: true, first: l.next}
	err := l.visit(ctx, p.first, func(e *mvcc.Event, previous []byte) bool {
		size := wire.SizeBytes(eventsField, e.Size(previous))
		if p.Count > 0 && p.Bytes+size > maxBytes {
			p.Last = false
			l.next = e.Revision()
			return false
		}
		p.Bytes += size
		p.Count++
		return true
	})
	return p, err
}

// Encode returns the WatchResponse.events fields of a non-empty part. The result is at most p.Bytes
// long. It can be shorter, because a compaction since NextPart may have removed the events'
// previous values.
func (l *Large) Encode(ctx context.Context, p Part) ([]byte, error) {
	b := make([]byte, 0, p.Bytes)
	left := p.Count
	err := l.visit(ctx, p.first, func(e *mvcc.Event, previous []byte) bool {
		b = appendEvent(b, e, previous)
		left--
		return left > 0
	})
	if err != nil {
		return nil, err
	}
	l.watcher.sink.hub.metrics.events.Add(float64(p.Count))
	return b, nil
}

// visit passes each event to the callback, starting at the given position, until the callback
// returns false. Each step reads the newest view, because holding an old view would pin memory that
// the keyspace has released.
func (l *Large) visit(ctx context.Context, from mvcc.Revision, visit func(e *mvcc.Event, previous []byte) bool) (err error) {
	h := l.watcher.sink.hub
	for more := true; more && err == nil; {
		release := h.options.Processors.Acquire(ctx)
		if err = ctx.Err(); err == nil {
			from, more, err = l.step(h.source(), from, visit)
		}
		release()
		if errors.Is(err, mvcc.ErrViewTooOld) {
			more = true
			err = clock.Sleep(ctx, newViewPoll)
		}
	}
	return err
}

func (l *Large) step(view *mvcc.View, from mvcc.Revision, visit func(*mvcc.Event, []byte) bool) (next mvcc.Revision, more bool, err error) {
	spec := &l.watcher.spec
	log := l.watcher.sink.hub.logger
	result, err := view.Events(mvcc.EventQuery{Span: spec.Span, From: from, Revisions: 1, Bytes: 1, RevisionBytes: largeStepBytes})
	if err != nil {
		return from, false, err
	}
	next = result.Next
	if len(result.Groups) == 0 || result.Groups[0].Revision != from.Main {
		return next, false, mvcc.ErrCompacted // only a compaction removes events
	}
	values := view.PreviousReader()
	defer values.Close()
	for _, e := range result.Groups[0].Events {
		if !spec.wants(e) {
			continue
		}
		var previous []byte
		if spec.PrevKV {
			previous = prevKV(&values, e, log)
		}
		if !visit(e, previous) {
			return next, false, nil
		}
	}
	return next, next.Main == from.Main, nil
}

// Fail stops delivery to a watcher. The caller is responsible for sending the cancellation to the
// client. The watcher's queued messages stay in the sink, and its owner may still call Cancel.
func (w *Watcher) Fail() {
	h := w.sink.hub
	h.mu.Lock()
	defer h.mu.Unlock()
	if w.state != stateCancelled {
		h.stopWatcher(w, stateFailed)
	}
}

// Compacted returns the revision of the newest compaction.
func (h *Hub) Compacted() int64 { return h.source().Compacted() }
