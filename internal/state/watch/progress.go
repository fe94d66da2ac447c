package watch

// RequestProgress asks for a Progress message with the newest revision, which is queued after
// all events up to that revision. As in etcd, the request is ignored if the sink has no
// watchers, or if any of them is unsynced, has failed, or starts at a future revision.
//
// If eagerly is set and all watchers have Spec.Progress, further Progress messages report new
// revisions for a short time; see package eager.
func (s *Sink) RequestProgress(eagerly bool) {
	h := s.hub
	h.mu.Lock()
	defer h.mu.Unlock()
	h.leaveIdle()
	if eagerly && h.options.EagerProgress && !s.closing {
		h.eager.Requested(eagerSink{s})
	}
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
			r.sink.notified = h.distributed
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

// notifyEagerly tells the notifier that Hub.distributed has advanced.
func (h *Hub) notifyEagerly() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.eager.Advanced()
}

// eagerSink implements eager.Stream. Its methods need Hub.mu.
type eagerSink struct{ *Sink }

func (s eagerSink) ProgressWatchers() int {
	for _, w := range s.watchers {
		if !w.spec.Progress {
			return 0
		}
	}
	return len(s.watchers)
}

// NotifyProgress follows the rules of replyToProgress. It also waits until the sink is empty, so at
// most one notification is queued.
func (s eagerSink) NotifyProgress() (done bool) {
	h := s.hub
	if s.notified >= h.distributed {
		return true
	}
	if s.readAhead > h.distributed || !h.allSynced(s.Sink) || s.hasPending() {
		return false
	}
	s.notified = h.distributed
	s.pushReply(&Message{Kind: Progress, Revision: h.distributed, Eager: true})
	return true
}

// hasPending reports whether a message is queued, or a progress request waits for its reply.
func (s *Sink) hasPending() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.head != nil || s.pendingProgress > 0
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
