package watch

import (
	"context"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
)

const (
	// maxReplies is the number of replies that may wait in a sink before Throttle blocks.
	maxReplies = 64
	// messageOverhead is the size of a Message, which is charged in addition to its events.
	messageOverhead = 96
)

// Sink is the bounded queue of messages for one client stream, shared by all of the stream's
// watchers. The hub adds messages and the stream's sender takes them. Neither waits for the other.
//
// A message either carries events or is a reply, which is any other Kind.
type Sink struct {
	hub        *Hub
	limit      int                     // Options.SinkBytes
	owner      any                     // see SetOwner
	notify     func()                  // called when there is a message to take
	wake       chan struct{}           // signaled by notify; nil if created by NewSinkFunc
	replyTaken chan struct{}           // wakes Throttle
	spare      atomic.Pointer[Message] // see Recycle

	// Hub.mu guards watchers, readAhead, notified and closing.
	watchers []*Watcher
	// readAhead is the newest revision that a watcher has taken from a view, when it was created or
	// from history. A view can be ahead of Hub.distributed.
	readAhead int64
	notified  int64 // revision of the last Progress message
	closing   bool  // Close was called: no watcher may be added

	mu              sync.Mutex
	head, tail      *Message   // the queue, linked by Message.next
	bytes           int        // cost of the queued messages
	sending         int        // cost of the message that Take last returned; charged until the next Take
	overdrawn       bool       // the sink holds its owner's overdraft until it has sent everything
	replies         int        // number of queued replies
	queuedProgress  int        // number of those that are Progress messages
	pendingProgress int        // progress requests that the hub has not replied to yet
	blocked         []*Watcher // unsynced watchers that wait for free space
	closed          bool

	awaited      bool   // the hub is waiting for this sink to become empty
	distribution uint32 // see sendingSinks.add
}

// NewSink creates the queue for one stream. The caller must close it when the stream ends.
func (h *Hub) NewSink() *Sink {
	wake := make(chan struct{}, 1)
	s := h.NewSinkFunc(func() { signal(wake) })
	s.wake = wake
	return s
}

// NewSinkFunc creates a sink that calls notify instead of signaling Ready. The sink holds locks
// during the call, so notify must not block or use the sink or the hub.
func (h *Hub) NewSinkFunc(notify func()) *Sink {
	h.metrics.streams.Inc()
	s := &Sink{hub: h, limit: h.options.SinkBytes, notify: notify, replyTaken: make(chan struct{}, 1)}
	s.owner = s
	return s
}

// SetOwner identifies the sink's client by a comparable value. It must be called before the sink
// has a watcher. When memory is short, only one sink per owner may hold large events at a time. By
// default, each sink is its own owner.
func (s *Sink) SetOwner(owner any) { s.owner = owner }

// Ready returns a channel that is signaled when there is a message to take, and by Wake.
func (s *Sink) Ready() <-chan struct{} { return s.wake }

// Wake signals Ready, or calls notify. A sender that also waits for other conditions can signal
// them with Wake, because waiting on one channel is cheaper than a select on several.
func (s *Sink) Wake() { s.notify() }

// Take returns the next message, or nil if there is none. The message belongs to the caller.
func (s *Sink) Take() *Message {
	s.mu.Lock()
	m := s.head
	if m == nil {
		s.sentLocked()
		sent := s.sending
		overdraft := s.overdrawn
		s.sending = 0
		s.overdrawn = false
		s.mu.Unlock()
		s.hub.release(s, sent, overdraft)
		return nil
	}
	s.head = m.next
	if s.head == nil {
		s.tail = nil
	}
	m.next = nil
	s.bytes -= m.cost
	sent := s.sending
	s.sending = m.cost
	if m.Watcher != nil {
		m.Watcher.queued--
	}
	if m.Kind == Progress {
		s.queuedProgress--
	}
	if m.Kind != Events {
		s.replies--
		signal(s.replyTaken)
	}
	var unblocked []*Watcher
	if len(s.blocked) > 0 && s.bytes <= s.limit/4 {
		unblocked = s.blocked
		s.blocked = nil
	}
	s.mu.Unlock()
	s.hub.release(s, sent, false)
	s.hub.metrics.countTaken(m)
	if unblocked != nil {
		s.hub.unblock(unblocked)
	}
	return m
}

// Recycle returns a message from Take to the sink for reuse. The caller must not use the message
// afterward. The encoded events themselves remain valid.
func (s *Sink) Recycle(m *Message) {
	*m = Message{}
	s.spare.Store(m)
}

// Throttle blocks while too many replies are queued. It must be called before each request is
// handled. Otherwise a client that sends requests and never reads the replies could use unlimited
// memory.
func (s *Sink) Throttle(ctx context.Context) error {
	for {
		s.mu.Lock()
		free := s.replies+s.pendingProgress < maxReplies
		s.mu.Unlock()
		if free {
			return nil
		}
		select {
		case <-s.replyTaken:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// Reject queues the reply to a create request that was rejected.
func (s *Sink) Reject(reason string) {
	h := s.hub
	h.mu.Lock()
	defer h.mu.Unlock()
	s.pushReply(&Message{Kind: Rejected, Reason: reason, Revision: h.source().Revision()})
}

// CloseAtOnce is how many watchers Close cancels before it releases the hub's lock for other work.
// That takes less than a millisecond.
const CloseAtOnce = 512

// Close cancels the sink's watchers and discards its messages.
func (s *Sink) Close() {
	h := s.hub
	h.mu.Lock()
	s.closing = true
	h.eager.Remove(eagerSink{s})
	many := len(s.watchers) > CloseAtOnce
	h.mu.Unlock()
	if many {
		h.closeMu.Lock()
	}
	for s.cancelSome() {
		runtime.Gosched()
	}
	if many {
		h.closeMu.Unlock()
	}
	h.metrics.streams.Dec()

	s.mu.Lock()
	s.closed = true
	for m := s.head; m != nil; m = m.next {
		h.metrics.countTaken(m)
	}
	held := s.bytes + s.sending
	overdraft := s.overdrawn
	s.head = nil
	s.tail = nil
	s.blocked = nil
	s.bytes = 0
	s.sending = 0
	s.overdrawn = false
	s.sentLocked()
	s.mu.Unlock()
	h.release(s, held, overdraft)
}

// cancelSome cancels up to CloseAtOnce watchers, and reports whether there are more.
func (s *Sink) cancelSome() (more bool) {
	s.hub.mu.Lock()
	defer s.hub.mu.Unlock()
	for range min(len(s.watchers), CloseAtOnce) {
		w := s.watchers[len(s.watchers)-1]
		s.hub.stopWatcher(w, stateCancelled)
		s.removeWatcher(w)
	}
	return len(s.watchers) > 0
}

// sentLocked tells the hub that everything has been sent.
func (s *Sink) sentLocked() {
	if s.awaited {
		s.awaited = false
		s.hub.sending.remove(s.distribution)
	}
}

// addWatcher adds w to the sink. The caller must hold Hub.mu.
func (s *Sink) addWatcher(w *Watcher) {
	w.sinkPos = int32(len(s.watchers))
	s.watchers = append(s.watchers, w)
	s.hub.metrics.watchers.Inc()
}

// removeWatcher removes w from the sink. The caller must hold Hub.mu.
func (s *Sink) removeWatcher(w *Watcher) {
	last := s.watchers[len(s.watchers)-1]
	s.watchers[w.sinkPos] = last
	last.sinkPos = w.sinkPos
	s.watchers = slices.Delete(s.watchers, len(s.watchers)-1, len(s.watchers))
	s.hub.metrics.watchers.Dec()
}

// pushReply queues a message without events.
func (s *Sink) pushReply(m *Message) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return
	}
	if m.Kind == Progress {
		s.queuedProgress++
	}
	s.replies++
	s.appendLocked(m)
	s.notify()
}

func (s *Sink) appendLocked(m *Message) {
	if m.Watcher != nil {
		m.Watcher.queued++
	}
	if s.tail == nil {
		s.head = m
	} else {
		s.tail.next = m
	}
	s.tail = m
}

// tryPushEvents queues a batch for a synced watcher, and returns false if it does not fit. An empty
// sink accepts a batch that exceeds the sink's limit, unless the total budget is exhausted. If
// needsWake is true, the caller must call Wake.
func (s *Sink) tryPushEvents(w *Watcher, b *batch) (ok, needsWake bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	bytes := s.bytes + b.cost()
	exceedsLimit := s.bytes > 0 && bytes > s.limit
	if len(s.blocked) > 0 || exceedsLimit || s.hub.budget.needsOverdraft(bytes) {
		return false, false
	}
	wasEmpty := s.head == nil
	if wasEmpty && !s.awaited && !s.closed {
		s.awaited = true
		s.distribution = s.hub.sending.add()
	}
	s.pushEventsLocked(w, b)
	return true, wasEmpty
}

// pushHistory queues batches for an unsynced watcher.
func (s *Sink) pushHistory(w *Watcher, batches []batch, overdraft bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.overdrawn = s.overdrawn || overdraft
	for i := range batches {
		s.pushEventsLocked(w, &batches[i])
	}
	s.notify()
}

// pushEventsLocked queues a batch as one message.
func (s *Sink) pushEventsLocked(w *Watcher, b *batch) {
	if s.closed {
		return
	}
	m := s.spare.Swap(nil)
	if m == nil {
		m = &Message{}
	}
	m.Kind = Events
	m.Watcher = w
	m.Revision = b.revision
	m.Encoded = b.bytes
	m.Count = b.count
	m.Large = b.large
	m.cost = b.cost()
	s.appendLocked(m)
	s.bytes += m.cost
	s.hub.budget.queued.Add(int64(m.cost))
	s.hub.metrics.pending.Add(float64(b.count))
}

// isFull reports whether the sink is too full for an unsynced watcher's history.
func (s *Sink) isFull() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.isFullLocked()
}

// isFullLocked leaves half of the sink to the synced watchers.
func (s *Sink) isFullLocked() bool {
	return !s.closed && (s.bytes > s.limit/2 || s.bytes >= smallMessageBytes && s.hub.budget.overTotal())
}

// blockIfFull is like isFull, but also puts the watcher on the blocked list of a full sink, so that
// no history is read for a client that is not reading. Take empties the list when the sink is down to
// a quarter of its limit, so that there is space for what the next read returns.
func (s *Sink) blockIfFull(w *Watcher) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.isFullLocked() {
		return false
	}
	s.blocked = append(s.blocked, w)
	return true
}

// hasQueued reports whether a message for w is queued, including a Progress message for all watchers.
func (s *Sink) hasQueued(w *Watcher) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return w.queued > 0 || s.queuedProgress > 0
}

func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// Kind is the kind of a Message.
type Kind uint8

// The kinds of messages.
const (
	Created   Kind = iota // the watcher was created
	Events                // the watcher's next events
	Progress              // all watchers of the sink have received all events up to Revision
	Cancelled             // the watcher's last message
	Rejected              // a request to create a watcher was rejected; see Sink.Reject
)

// Message is one response to be sent to the client.
type Message struct {
	Kind      Kind
	Eager     bool     // for Progress: it is not the reply to a request
	Watcher   *Watcher // nil for Progress and Rejected
	Revision  int64    // revision for the response header; 0 if canceled by a compaction
	Compacted int64    // for Cancelled: the compacted revision, if the watcher needed an older one
	Reason    string   // for Rejected, and for Cancelled after an error
	Encoded   []byte   // for Events: encoded WatchResponse.events fields; shared and read-only
	Count     int      // number of events in Encoded
	Large     *Large   // for Events: replaces Encoded; nil unless Options.LargeBytes is set

	cost int      // see batch.cost; 0 for a reply
	next *Message // next message in the sink
}
