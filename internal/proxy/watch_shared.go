package proxy

import (
	"log/slog"
	"math"
	"sync"
	"time"

	"kvd/internal/state/watch/eager"
)

// watchKey holds the properties that subscribers must have in common to share an upstream watch.
type watchKey struct {
	caller                         identity
	key, end                       string
	prevKV, fragment, noPut, noDel bool
	progress                       bool // the subscriber wants progress notifications
}

// watches coalesces watches: subscribers with the same watchKey share one watch on a member.
// Sharing must be invisible. Each subscriber receives every event from its start revision exactly
// once and in order, and a slow subscriber does not delay the others.
//
// A subscription connects one subscriber, usually a clientWatch, to one upstreamWatch, and a
// memberStream carries many upstream watches. Every subscription starts with an upstream watch of its
// own, so the member checks the caller's current permissions and reports the current revision.
// mergeLocked then moves the subscription to an existing upstream watch as soon as that loses no event.
//
// # States of an upstream watch
//
//	attachLocked ──▶ closed ── created, needs history ──▶ catching up
//	                  ▲  │                                opened, !live
//	                  │  │                                     │ an event or progress that is current
//	                  │  │                                     ▼
//	                  │  └──── created, needs none ───────▶  live
//	                  └─────── member lost, in any state ── opened, live
//
// A closed watch is first created on a live stream, without a start revision. If the response shows
// that it needs history, it is created again on a history stream, which it leaves when it is live. This
// keeps it from affecting live watches: a member ignores a stream's progress requests while a watch is
// catching up or starts in the future, and a member at max-watchers ends the whole stream instead of
// rejecting a watch that has a start revision.
//
// An upstream watch ends in any state when its last subscription leaves: because the subscriber
// detaches, the member cancels the watch, it fails with an error that any member would return, or
// mergeLocked moves the subscriptions.
//
// # Invariants
//
//   - s.upstream == u if and only if s is in u.subscriptions. A subscription whose client's queue is
//     full has no upstream watch until resume attaches it again.
//   - u has passed on all events below u.next, and s has received, or does not want, all events
//     below s.next. Events below s.next are filtered out, so moving a subscription to another
//     upstream watch, or a watch to another member, creates no duplicates.
//   - A subscription moves only to an upstream watch that has not passed the first revision that it
//     needs, so it misses no event.
//   - Responses are neither combined nor split. The fragments of one are buffered until the last
//     arrives, and a subscriber receives either all of them or none.
//
// # Locking
//
// mu guards every memberStream, upstreamWatch and subscription. Methods whose names end in Locked,
// and the methods of subscriber, are called with mu held. All other methods acquire mu themselves.
// Subscribers must not block, so a clientWatch only queues its replies, and a SendPool sends them.
// The lock of a watchStream, the cache or the endpoints may be acquired while mu is held, but never
// the reverse.
type watches struct {
	endpoints       *endpoints
	namespace       namespace
	log             *slog.Logger
	metrics         *Metrics
	running         sync.WaitGroup
	noLeaderTimeout time.Duration // the constant of the same name, except in tests
	isEager         bool          // Options.EagerProgress

	mu         sync.Mutex
	streams    map[streamKey][]*memberStream
	shared     map[watchKey][]*upstreamWatch // the open watches; a key has several while some are catching up
	catchingUp map[*upstreamWatch]bool       // the open watches that are to leave their history streams
	asking     map[*watchStream]bool         // client streams with unanswered progress requests
	retry      *time.Timer                   // runs retryProgress; nil while nothing waits for progress
	eager      *eager.Notifier
	closed     bool
}

func newWatches(es *endpoints, n namespace, deps Dependencies) *watches {
	ws := &watches{
		endpoints: es, namespace: n, log: deps.Log, metrics: deps.Metrics, noLeaderTimeout: noLeaderTimeout,
		streams: map[streamKey][]*memberStream{}, shared: map[watchKey][]*upstreamWatch{},
		catchingUp: map[*upstreamWatch]bool{}, asking: map[*watchStream]bool{},
	}
	ws.eager = eager.NewNotifier(&ws.mu)
	return ws
}

// close cancels all member streams and waits for their goroutines.
func (ws *watches) close() {
	defer ws.running.Wait()
	ws.mu.Lock()
	defer ws.mu.Unlock()
	ws.closed = true
	if ws.retry != nil {
		ws.retry.Stop()
	}
	for _, all := range ws.streams {
		for _, m := range all {
			m.cancel()
		}
	}
}

// subscriber receives the responses of an upstream watch. It is implemented by clientWatch,
// cacheGuard and standby.
type subscriber interface {
	// created is called when the watch is established, as of the revision in the header. It reports
	// whether the subscriber stays attached.
	created(header []byte) bool
	// rejected is called when the member rejects or cancels the watch. The subscriber has already
	// been detached.
	rejected(r *response)
	// events delivers a response or one fragment of it. first is true for the first fragment. A
	// response without events is a progress notification. events reports whether the subscriber
	// stays attached.
	events(r *response, first bool) bool
	// lost is called when the subscriber loses its upstream watch, or the upstream watch loses its
	// member. If err is not nil, the watch cannot continue on another member. lost reports whether
	// the subscriber wants to continue.
	lost(err error) bool
}

// subscription is a subscriber's position in an upstream watch. As in watchStream, the fields used
// for every event come first.
type subscription struct {
	subscriber subscriber
	upstream   *upstreamWatch // nil if the subscription is lagging or has ended
	next       int64          // events before this revision were delivered or are not wanted
	confirmed  bool           // created has been called

	from   int64  // the requested start revision; 0 means the current revision
	header []byte // the latest header at the time the subscription was detached
	key    watchKey
}

// attach starts to deliver a subscription's events at the given revision, or after the current
// revision if that is 0.
func (ws *watches) attach(s *subscription, from int64) {
	ws.mu.Lock()
	defer ws.mu.Unlock()
	ws.attachLocked(s, from)
}

// resume reattaches a lagging client watch, unless the client has canceled it or disconnected.
func (ws *watches) resume(w *clientWatch) {
	ws.mu.Lock()
	defer ws.mu.Unlock()
	if w.stream.has(w) {
		ws.attachLocked(&w.subscription, w.next)
	}
}

func (ws *watches) attachLocked(s *subscription, from int64) {
	u := &upstreamWatch{key: s.key, next: from, subscriptions: map[*subscription]bool{s: true}}
	s.upstream = u
	s.next = from
	ws.metrics.memberWatches.Inc()
	u.placeLocked(ws, false)
}

// removeLocked removes a subscription from u.
func (u *upstreamWatch) removeLocked(s *subscription) {
	delete(u.subscriptions, s)
	s.upstream = nil
	if u.stream.header != nil {
		s.header = u.stream.header
	}
}

// detach removes a subscription, and ends its upstream watch if that has no other users.
func (ws *watches) detach(s *subscription) {
	ws.mu.Lock()
	defer ws.mu.Unlock()
	ws.detachLocked(s)
}

func (ws *watches) detachLocked(s *subscription) {
	if u := s.upstream; u != nil {
		u.removeLocked(s)
		u.endIfUnusedLocked()
	}
}

// mergeTargetLocked returns another upstream watch that will deliver all events that u has yet to
// deliver, or nil if there is none. A watch that is further behind must be live, because it would
// otherwise delay u's subscribers. For the same reason, they never leave a live watch on a
// live stream for a history stream.
func (u *upstreamWatch) mergeTargetLocked() *upstreamWatch {
	for _, other := range u.stream.set.shared[u.key] {
		covers := other.next == u.next || other.live && other.next < u.next
		delays := u.live && !u.stream.key.history && other.stream.key.history
		if other != u && covers && !delays {
			return other
		}
	}
	return nil
}

// mergeLocked moves u's subscriptions to another upstream watch and ends u, if there is a suitable one.
func (u *upstreamWatch) mergeLocked() {
	other := u.mergeTargetLocked()
	if other == nil {
		return
	}
	for s := range u.subscriptions {
		s.upstream = other
		s.next = max(s.next, u.next) // the other watch may not have reached u.next yet
		other.subscriptions[s] = true
	}
	u.subscriptions = nil
	u.endIfUnusedLocked()
}

// leaveHistoryLocked takes the next step in moving a watch from its history stream. Once the watch is
// live, a standby subscription opens a successor on a live stream, and mergeLocked does the rest. If the
// successor fails, the watch stays on its stream, which is sealed.
func (u *upstreamWatch) leaveHistoryLocked() {
	ws := u.stream.set
	switch {
	case !u.live:
	case u.standby == nil && u.stream.isSettledLocked(): // Until then, the stream's own watches need the room.
		u.standby = &subscription{subscriber: standby{}, key: u.key, confirmed: true}
		ws.attachLocked(u.standby, 0)
		u.standby.next = math.MaxInt64
	case u.standby != nil && u.standby.upstream == nil:
		delete(ws.catchingUp, u)
	default:
		u.mergeLocked()
	}
}

// standby is a subscriber that wants no events.
type standby struct{}

func (standby) created([]byte) bool         { return true }
func (standby) rejected(*response)          {}
func (standby) events(*response, bool) bool { return true }
func (standby) lost(error) bool             { return false }
