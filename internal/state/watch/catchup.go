package watch

import (
	"context"
	"errors"

	"kvd/internal/state/mvcc"
)

// catchUp runs a catch-up worker, which reads history for unsynced watchers until the hub stops. It
// reads one message for one watcher at a time, so that a watcher that is far behind does not block
// the others.
func (h *Hub) catchUp() {
	for {
		w := h.nextUnsynced()
		if w == nil {
			return
		}
		release := h.options.Processors.Acquire(context.Background())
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
		// The sink may have filled up since w was queued.
		case w.state == stateUnsynced && !w.sink.blockIfFull(w) && !h.budget.blockIfOverdrawn(w):
			return w
		}
	}
}

// catchUpOnce queues the next message of history for an unsynced watcher. It can read w.next
// without the lock, because the watcher is in no queue and no group, so no other goroutine changes
// the field.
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
	if w.state != stateUnsynced { // It was canceled during the read.
		return
	}
	if errors.Is(err, mvcc.ErrViewTooOld) {
		h.addUnsynced(w) // retry with a newer view
		return
	}
	if err != nil {
		h.cancelFailed(w, err)
		return
	}
	w.nextBytes = int32(min(b.cost(), guaranteedBytes+1))
	if h.budget.blockIfOverdrawn(w) {
		return
	}
	overdraft := h.budget.needsOverdraft(int(w.nextBytes))
	if overdraft {
		h.budget.overdrawn[w.sink.owner] = struct{}{}
	}
	if b.cost() > 0 {
		w.sink.pushHistory(w, &b, next-1, overdraft)
	}
	w.next = next
	w.nextBytes = 0
	w.sink.readAhead = max(w.sink.readAhead, min(next-1, view.Revision()))
	if w.next > h.distributed {
		h.addSynced(w)
	} else {
		h.addUnsynced(w) // at the back of the queue
	}
}

// readHistory reads at most one message of history for w. The result next is the first revision
// that it did not read.
func (h *Hub) readHistory(view *mvcc.View, w *Watcher) (b batch, next int64, err error) {
	limit := h.budget.historyBytes(&h.options)
	encoderLimit := h.budget.encoderLimit(&h.options)
	groups, after, err := view.Events(w.spec.Span, mvcc.Revision{Main: w.next},
		mvcc.EventLimit{Revisions: h.options.MessageRevisions, Bytes: limit, RevisionBytes: encoderLimit})
	if err != nil {
		return b, w.next, err
	}
	next = after.Main
	if after.Sub > 0 { // The last revision is incomplete.
		if groups = groups[:len(groups)-1]; len(groups) == 0 {
			return largeBatch(w, next), next + 1, nil
		}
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
	enc := encoder{view: view, events: events, logger: h.logger, remaining: encoderLimit}
	all := enc.allEvents()
	if n := enc.fitting(all, w.spec.PrevKV, limit); n < len(all) {
		all = all[:n]
		next = events[n].Revision().Main
		if n == 0 {
			return largeBatch(w, next), next + 1, nil
		}
	}
	return enc.batch(all, w.spec.PrevKV), next, nil
}

func largeBatch(w *Watcher, rev int64) batch {
	return batch{first: rev, last: rev, revisions: 1, large: &Large{watcher: w, next: mvcc.Revision{Main: rev}}}
}

// cancelFailed cancels a watcher whose history cannot be read.
func (h *Hub) cancelFailed(w *Watcher, err error) {
	m := &Message{Kind: Cancelled, Watcher: w}
	if errors.Is(err, mvcc.ErrCompacted) {
		m.Compacted = h.Compacted()
	} else {
		m.Revision = h.distributed
		m.Reason = err.Error()
		h.logger.Error("canceling a watcher because its history cannot be read", "error", err)
	}
	h.stopWatcher(w, stateFailed)
	w.sink.pushReply(m)
}

// unblock returns blocked watchers to the catch-up queue when there is capacity for them again.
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
