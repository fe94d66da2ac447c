package watch

// RequestProgress asks for a Progress message with the newest revision, which is queued after
// all events up to that revision. As in etcd, the request is ignored if the sink has no
// watchers, or if any of them is unsynced, has failed, or starts at a future revision.
func (s *Sink) RequestProgress() {
	h := s.hub
	h.mu.Lock()
	defer h.mu.Unlock()
	h.leaveIdle()
	s.mu.Lock()
	s.pendingProgress++
	s.mu.Unlock()
	// The client may have learned the newest revision from another request, and expects a reply
	// that covers it. So wait until the hub has distributed that revision.
	h.progressRequests = append(h.progressRequests, &progressRequest{sink: s, revision: h.source().Revision()})
	h.replyToProgress()
}

// progressRequest is a progress request that waits for the hub to distribute a revision.
type progressRequest struct {
	sink     *Sink
	revision int64
}

// replyToProgress replies to the progress requests whose revision has been distributed. A request
// also waits for the newest revision that its sink has been given, so that the reply is not behind
// an earlier message.
func (h *Hub) replyToProgress() {
	waiting := h.progressRequests[:0]
	for _, r := range h.progressRequests {
		if max(r.revision, r.sink.readAhead) > h.distributed {
			waiting = append(waiting, r)
			continue
		}
		r.sink.mu.Lock()
		r.sink.pendingProgress--
		signal(r.sink.replyTaken)
		r.sink.mu.Unlock()
		if h.allSynced(r.sink) {
			r.sink.pushReply(&Message{Kind: Progress, Revision: h.distributed})
		}
	}
	clear(h.progressRequests[len(waiting):])
	h.progressRequests = waiting
}

// allSynced reports whether all of the sink's watchers have received all events so far. It returns
// false if there are no watchers.
func (h *Hub) allSynced(s *Sink) bool {
	for _, w := range s.watchers {
		if w.state != stateSynced || h.distributed < w.spec.From {
			return false
		}
	}
	return len(s.watchers) > 0
}

// Progress returns the revision up to which all of the watcher's events have been taken from its
// sink. It returns false if the watcher is unsynced, has queued messages, or has not reached its
// start revision.
func (w *Watcher) Progress() (rev int64, ok bool) {
	h := w.sink.hub
	h.mu.Lock()
	defer h.mu.Unlock()
	if w.state != stateSynced || h.distributed < w.spec.From || w.sink.hasQueued(w) {
		return 0, false
	}
	return max(h.distributed, w.next-1), true // The watcher may have read ahead of the hub.
}
