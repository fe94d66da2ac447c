package watch

import (
	"context"
	"errors"

	"kvd/internal/mvcc"
)

// catchUp is a catch-up worker: it reads history for unsynced watchers until the hub stops.
// It reads one message for one watcher at a time, so that watchers with a long history do
// not hold up others.
func (h *Hub) catchUp() {
	for {
		w := h.nextUnsynced()
		if w == nil {
			return
		}
		release := h.o.Processors.Acquire(context.Background())
		h.catchUpOnce(w)
		release()
	}
}

func (h *Hub) nextUnsynced() *Watcher {
	h.mu.Lock()
	defer h.mu.Unlock()
	for {
		if h.closed {
			return nil
		}
		w := h.unsynced.pop()
		switch {
		case w == nil:
			h.moreUnsynced.Wait()
		case w.state == stateUnsynced && !w.sink.blockIfFull(w) && !h.blockIfOverdrawn(w): // the sink may have become full since w was queued
			return w
		}
	}
}

// catchUpOnce queues the next message of history for an unsynced watcher. No other goroutine
// changes w.next meanwhile, because the watcher is in no queue and in no group.
func (h *Hub) catchUpOnce(w *Watcher) {
	view := h.source()
	var b batch
	next := w.next
	var err error
	if next <= view.Revision() {
		b, next, err = h.readHistory(view, w)
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if w.state != stateUnsynced { // it was cancelled meanwhile
		return
	}
	if err != nil {
		h.cancelFailed(w, err)
		return
	}
	if w.nextIsLarge = len(b.bytes) > guaranteedBytes; h.blockIfOverdrawn(w) {
		return
	}
	overdraft := w.nextIsLarge && h.overTotal()
	if overdraft {
		h.overdrafts.owners[w.sink.owner] = struct{}{}
	}
	if b.count > 0 {
		w.sink.pushHistory(w, &b, next-1, overdraft)
	}
	w.next, w.nextIsLarge = next, false
	if w.next > h.distributed {
		h.addSynced(w)
	} else {
		h.addUnsynced(w) // others come first
	}
}

// readHistory reads at most one message of history for w. The result next is the first
// revision that it has not read.
func (h *Hub) readHistory(view *mvcc.View, w *Watcher) (b batch, next int64, err error) {
	limit := h.historyBytes()
	groups, next, err := view.Events(w.spec.Span, w.next, h.o.MessageRevisions, limit)
	if err != nil {
		return b, next, err
	}
	var events []*mvcc.Event
	for _, g := range groups {
		for _, e := range g.Events {
			if w.spec.wants(e) {
				events = append(events, e)
			}
		}
	}
	if len(events) == 0 {
		return b, next, nil
	}
	enc := encoder{view: view, events: events, log: h.log}
	all := enc.allEvents()
	if n := enc.fitting(all, w.spec.PrevKV, limit); n < len(all) {
		all, next = all[:n], events[n].Revision().Main
	}
	return enc.batch(all, w.spec.PrevKV), next, nil
}

// cancelFailed cancels a watcher whose history cannot be read.
func (h *Hub) cancelFailed(w *Watcher, err error) {
	m := &Message{Kind: Cancelled, Watcher: w}
	if errors.Is(err, mvcc.ErrCompacted) {
		newest := h.source()
		if m.Compacted = newest.Compacted(); m.Compacted <= w.next {
			h.addUnsynced(w) // the view was outdated: try again
			return
		}
	} else {
		m.Revision, m.Reason = h.distributed, err.Error()
		h.log.Error("a watcher is cancelled: its history cannot be read", "error", err)
	}
	h.stopWatcher(w, stateFailed)
	w.sink.pushReply(m)
}

// unblock queues unsynced watchers whose sink has room again.
func (h *Hub) unblock(watchers []*Watcher) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, w := range watchers {
		if w.state == stateUnsynced {
			h.unsynced.push(w)
			h.moreUnsynced.Signal()
		}
	}
}
