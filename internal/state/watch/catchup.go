package watch

import (
	"context"
	"errors"
	"runtime"

	"kvd/internal/base/threshold"
	"kvd/internal/state/mvcc"
)

const (
	// aloneSkips is how many unwanted changes a watcher may skip alone, which costs about as
	// much as creating it. A watcher that has to skip more waits for a shared scan.
	aloneSkips = threshold.AloneSkips

	// A worker keeps its processor for turnWatchers watchers or up to turnCost, which takes a
	// few milliseconds. If it queued for a processor again after each watcher, each would wait for
	// one password hash while their clients log in.
	turnWatchers = 256
	turnCost     = 256 << 10
)

// catchUp runs a catch-up worker, which reads history for unsynced watchers until the hub stops.
func (h *Hub) catchUp() {
	for h.takeTurn() {
		runtime.Gosched()
	}
}

// takeTurn waits for the next lane that has work, and serves it for a short time. It returns false
// once the hub has stopped.
func (h *Hub) takeTurn() bool {
	class, isScan := h.awaitTurn()
	if class == nil {
		return false
	}
	defer h.options.Processors.Acquire(context.Background())()
	if isScan {
		h.scanTurn(class)
		return true
	}
	for served, cost := 0, 0; served < turnWatchers && cost < turnCost; served++ {
		w := h.nextAlone(class)
		if w == nil {
			break
		}
		cost += h.catchUpAlone(w)
	}
	return true
}

func (h *Hub) awaitTurn() (class *lagClass, isScan bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for !h.closed {
		if class, isScan := h.unsynced.nextTurn(); class != nil {
			return class, isScan
		}
		h.moreUnsynced.Wait()
	}
	return nil, false
}

// nextAlone returns the class's next watcher that can take a message, or nil.
func (h *Hub) nextAlone(class *lagClass) *Watcher {
	h.mu.Lock()
	defer h.mu.Unlock()
	for {
		// The sink may have filled up since w was queued.
		w := class.alone.pop()
		if w == nil || w.state == stateUnsynced && !w.sink.blockIfFull(w) && !h.budget.blockIfOverdrawn(w) {
			return w
		}
	}
}

// catchUpAlone queues the next part of the history for a watcher. It returns the cost; see history.
func (h *Hub) catchUpAlone(w *Watcher) (cost int) {
	view := h.source()
	read := h.readHistory(view, w, aloneSkips)
	isBehind := h.deliverHistory(w, &read)
	cost = read.cost
	if isBehind && read.next > view.Revision() { // The hub has overtaken the watcher during the read.
		h.handover.RLock()
		defer h.handover.RUnlock()
		for isBehind && read.err == nil {
			read = h.readHistory(h.source(), w, 0)
			isBehind = h.deliverHistory(w, &read)
			cost += read.cost
		}
	}
	if isBehind {
		h.requeue(w, read.sparse)
	}
	return cost
}

// history is the result of reading history for a watcher.
type history struct {
	batches []batch // empty if there are no events
	next    int64   // first revision that was not read
	cost    int     // mvcc.EventResult.Cost plus the encoded bytes
	sparse  bool    // see mvcc.EventResult
	err     error
}

// deliverHistory queues history for a watcher that the calling worker owns. It returns true if the
// watcher is still behind and still belongs to the worker. Otherwise the watcher has become synced,
// is blocked, or has ended.
func (h *Hub) deliverHistory(w *Watcher, read *history) (isBehind bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case w.state != stateUnsynced: // It was canceled during the read.
		return false
	case errors.Is(read.err, mvcc.ErrViewTooOld):
		return true // retry with a newer view
	case read.err != nil:
		h.cancelFailed(w, read.err)
		return false
	}
	bytes := 0
	for i := range read.batches {
		bytes += read.batches[i].cost()
	}
	if bytes > 0 {
		w.nextBytes = int32(min(bytes, guaranteedBytes+1))
		if w.sink.blockIfFull(w) || h.budget.blockIfOverdrawn(w) {
			return false
		}
		overdraft := h.budget.needsOverdraft(int(w.nextBytes))
		if overdraft {
			h.budget.overdrawn[w.sink.owner] = struct{}{}
		}
		w.sink.pushHistory(w, read.batches, overdraft)
	}
	if read.next > w.next {
		w.next = read.next
		w.mustAdvance = false
	}
	w.nextBytes = 0
	if w.next > w.spec.From { // Otherwise it has read nothing, and may start at a future revision.
		w.sink.readAhead = max(w.sink.readAhead, w.next-1)
	}
	if w.next > h.distributed {
		h.addSynced(w)
		return false
	}
	return true
}

// requeue gives a watcher back to the queue. A sparse watcher waits for a shared scan.
func (h *Hub) requeue(w *Watcher, isSparse bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.queueLocked(w, isSparse)
}

func (h *Hub) queueLocked(w *Watcher, isSparse bool) {
	w.rejoinsScan = false
	class := h.unsynced.classOf(h.distributed - w.next)
	if isSparse {
		class.sparse = append(class.sparse, w)
	} else {
		class.alone.push(w)
	}
	h.moreUnsynced.Signal()
}

// historyQuery returns the query for as much history as fits into one message. The caller must pass
// its buffer to recycle once it has encoded the events.
func (h *Hub) historyQuery(span mvcc.Span, from int64) mvcc.EventQuery {
	bytes := h.budget.historyBytes(&h.options)
	return mvcc.EventQuery{
		Span:          span,
		From:          mvcc.Revision{Main: from},
		Revisions:     min(h.options.MessageRevisions, 1+bytes/messageOverhead), // Each may need its own message.
		Bytes:         bytes,
		RevisionBytes: h.budget.encoderLimit(&h.options),
		Buffer:        h.buffers.Get().(*mvcc.EventBuffer),
	}
}

func (h *Hub) recycle(b *mvcc.EventBuffer) {
	b.Reset()
	h.buffers.Put(b)
}

// readHistory reads the next part of the history for w. For skips, see mvcc.EventQuery.
func (h *Hub) readHistory(view *mvcc.View, w *Watcher, skips int) history {
	if w.next > view.Revision() {
		return history{next: w.next}
	}
	q := h.historyQuery(w.spec.Span, w.next)
	defer h.recycle(q.Buffer)
	q.NoPuts = w.spec.NoPuts
	q.NoDeletes = w.spec.NoDeletes
	q.Skips = skips
	q.FinishRevision = w.mustAdvance
	result, err := view.Events(q)
	if err != nil {
		return history{next: w.next, err: err}
	}
	read := history{next: result.Next.Main, cost: result.Cost, sparse: result.Sparse}
	revisions := wholeRevisions(result)
	enc := encoder{values: view.PreviousReader(), events: eventsOf(revisions), logger: h.logger, remaining: q.RevisionBytes}
	all := enc.allEvents()
	n := enc.fitting(all, w.spec.PrevKV, q.Bytes)
	if n < len(all) {
		read.next = enc.events[n].Revision().Main
		read.sparse = false
	}
	tooLargeToRead := len(revisions) == 0 && result.Next.Sub > 0
	switch {
	case n > 0:
		read.batches = enc.historyBatches(all[:n], w.spec.PrevKV, w.mayMerge(view.Revision()), read.next)
	case len(all) > 0 || tooLargeToRead:
		read.batches = []batch{largeBatch(w, read.next)}
		read.next++
	}
	read.cost += q.RevisionBytes - enc.remaining
	return read
}

// wholeRevisions returns a result's revisions, without the last one if that is incomplete.
func wholeRevisions(r mvcc.EventResult) []*mvcc.RevisionEvents {
	if r.Next.Sub > 0 {
		return r.Groups[:len(r.Groups)-1]
	}
	return r.Groups
}

// eventsOf returns the events of all revisions, in order.
func eventsOf(revisions []*mvcc.RevisionEvents) []*mvcc.Event {
	count := 0
	for _, r := range revisions {
		count += len(r.Events)
	}
	events := make([]*mvcc.Event, 0, count)
	for _, r := range revisions {
		events = append(events, r.Events...)
	}
	return events
}

func largeBatch(w *Watcher, rev int64) batch {
	return batch{revision: rev, large: &Large{watcher: w, next: mvcc.Revision{Main: rev}}}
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
			h.queueLocked(w, w.rejoinsScan)
		}
	}
}
