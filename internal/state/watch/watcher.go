package watch

import (
	"errors"

	"kvd/internal/state/mvcc"
)

var (
	// ErrEmpty means that the requested key range is empty.
	ErrEmpty = errors.New("mvcc: watcher range is empty") // etcd's text, which clients see
	// ErrClosed means that the sink has been closed.
	ErrClosed = errors.New("the watch stream has ended")
)

// Spec describes the events that a watcher wants.
type Spec struct {
	Span      mvcc.Span
	From      int64 // start revision; 0 or less means the next revision
	NoPuts    bool
	NoDeletes bool
	PrevKV    bool // include the key-value pair as it was before the event
	Progress  bool // the client wants progress notifications
}

func (s *Spec) wants(e *mvcc.Event) bool {
	return e.Delete() && !s.NoDeletes || !e.Delete() && !s.NoPuts
}

// Watcher receives the events that match its Spec. See Hub for its states.
type Watcher struct {
	Tag any // the caller's own data; must not change

	sink *Sink
	spec Spec

	// Hub.mu guards the fields from next to state. But a catch-up worker that has taken the watcher
	// from its queue owns next and mustAdvance, until it gives the watcher back.
	//
	// next is the first revision that the watcher needs. While the watcher is synced, the field is
	// not advanced for each event. It is then only a lower bound: the hub skips earlier revisions.
	next     int64
	group    *group // nil unless synced
	groupPos int32  // position in group.watchers
	sinkPos  int32  // position in sink.watchers
	// nextBytes is the cost of the history batch that starts at w.next, capped just above
	// guaranteedBytes. It is 0 if unknown.
	nextBytes   int32
	mustAdvance bool // see sharedScan.release
	rejoinsScan bool // see sharedScan.releaseFullSinks
	wasSynced   bool // see mayMerge
	state       watcherState

	queued int32 // number of messages in the sink's queue; guarded by Sink.mu

	unsyncedAt uint32 // key in unsyncedAges.counts, whose mutex guards it
}

type watcherState uint8

const (
	stateNew watcherState = iota
	stateUnsynced
	stateSynced
	stateFailed    // canceled by the hub; the owner may still call Cancel
	stateCancelled // canceled by its owner, or by closing its sink
)

// Watch creates a watcher. The watcher's first message in the sink is Created, with the
// newest revision.
func (h *Hub) Watch(spec Spec, sink *Sink, tag any) (*Watcher, error) {
	if spec.Span.Empty() {
		return nil, ErrEmpty
	}
	w := &Watcher{Tag: tag, sink: sink, spec: spec}
	h.mu.Lock()
	defer h.mu.Unlock()
	if sink.closing {
		return nil, ErrClosed
	}
	h.leaveIdle()
	// Take the view under the lock, so that later revisions are distributed only after this watcher
	// has been added.
	view := h.source()
	w.next = spec.From
	if w.next <= 0 {
		w.next = view.Revision() + 1
	}
	sink.addWatcher(w)
	sink.readAhead = max(sink.readAhead, view.Revision())
	sink.pushReply(&Message{Kind: Created, Watcher: w, Revision: view.Revision()})
	if w.next > h.distributed && w.next >= view.Compacted() {
		h.addSynced(w)
	} else {
		h.addUnsynced(w)
	}
	// etcd would wait for that revision, and the client would miss every event until then.
	if mvcc.IsFromSuccessor(spec.From, view.Revision()) {
		h.stopWatcher(w, stateFailed)
		sink.pushReply(&Message{Kind: Cancelled, Watcher: w, Compacted: view.Revision()})
	}
	return w, nil
}

// Span returns the keys that the watcher watches.
func (w *Watcher) Span() mvcc.Span { return w.spec.Span }

// maxPromptLag is how many revisions a watcher may fall behind and still count as keeping up.
const maxPromptLag = 10_000

// mayMerge reports whether one message may hold several revisions of the watcher's history, given
// the newest revision.
//
// Many clients act only on the first event of a response, because etcd merges revisions only for a
// watcher that starts in the past or whose client lags. Here a watcher also becomes unsynced through
// no fault of its client: after a burst of large values or expired leases, or when other clients
// have used up the memory. Once it has been synced, it therefore gets merged revisions only if it is
// far behind. A client that is slow per response needs them then to catch up.
func (w *Watcher) mayMerge(newest int64) bool { return !w.wasSynced || newest-w.next > maxPromptLag }

// Cancel cancels the watcher. A Cancelled message follows the events that are already in the sink.
// Cancel returns false if the watcher was already canceled.
func (w *Watcher) Cancel() bool {
	h := w.sink.hub
	h.mu.Lock()
	defer h.mu.Unlock()
	if w.state == stateCancelled {
		return false
	}
	h.stopWatcher(w, stateCancelled)
	w.sink.removeWatcher(w)
	w.sink.pushReply(&Message{Kind: Cancelled, Watcher: w, Revision: h.source().Revision()})
	return true
}

// addSynced makes w synced. The watcher must not need any revision that has already been
// distributed.
func (h *Hub) addSynced(w *Watcher) {
	w.setState(stateSynced)
	w.wasSynced = true
	w.group = h.groups.group(&w.spec)
	w.groupPos = int32(len(w.group.watchers))
	w.group.watchers = append(w.group.watchers, w)
	if w.groupPos > 0 {
		w.group.first[0] = nil // no longer in use, and would keep that watcher reachable
	}
}

// leaveGroup removes a synced watcher from its group.
func (h *Hub) leaveGroup(w *Watcher) {
	g := w.group
	last := g.watchers[len(g.watchers)-1]
	g.watchers[w.groupPos] = last
	last.groupPos = w.groupPos
	g.watchers[len(g.watchers)-1] = nil
	g.watchers = g.watchers[:len(g.watchers)-1]
	w.group = nil
	if len(g.watchers) == 0 {
		h.groups.remove(g)
	}
}

// unsync makes a synced watcher unsynced. The caller must have set w.next.
func (h *Hub) unsync(w *Watcher) {
	h.leaveGroup(w)
	h.addUnsynced(w)
}

// addUnsynced makes a watcher unsynced, and queues it for a catch-up worker once its sink has free
// space.
func (h *Hub) addUnsynced(w *Watcher) {
	w.setState(stateUnsynced)
	if w.sink.blockIfFull(w) {
		return
	}
	h.queueLocked(w, false)
}

// stopWatcher stops delivery to a watcher. The watcher stays in its sink. An unsynced watcher also
// stays in its queue, and is skipped when it is dequeued.
func (h *Hub) stopWatcher(w *Watcher, s watcherState) {
	if w.state == stateSynced {
		h.leaveGroup(w)
	}
	w.setState(s)
}

func (w *Watcher) setState(s watcherState) {
	if w.state == s {
		return
	}
	if w.state == stateUnsynced {
		w.sink.hub.unsyncedCount.Add(-1)
		w.sink.hub.unsyncedAges.remove(w)
	}
	if s == stateUnsynced {
		w.sink.hub.unsyncedCount.Add(1)
		w.sink.hub.unsyncedAges.add(w)
	}
	w.state = s
}
