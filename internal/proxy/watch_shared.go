package proxy

import (
	"cmp"
	"context"
	"log/slog"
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
// An upstreamWatch is the watch on a member. A subscription connects one subscriber, usually a
// clientWatch, to one upstream watch. An upstream watch keeps no history, so a subscriber that
// needs earlier revisions gets a separate upstream watch. mergeLocked combines the two once the new
// one has caught up.
//
// # States of an upstream watch
//
// The fields next, opened and live encode the state:
//
//	attachLocked ──▶ starting ── created ──▶ catching up ── an event or progress ──▶ live
//	                 next == 0               opened, !live    that is current        opened, live
//	                    │                          ▲                                  │   ▲
//	                    │                       created                      member lost  │
//	                    │                          └────────── resuming ◀─────────────┘   │
//	                    │                                      next != 0, !live           │
//	                    └──────────────────── created, and no history to read ────────────┘
//
// A watch that is catching up can also lose its member, and a resuming watch with no history to
// read becomes live immediately.
//
// The state determines which subscriptions can join (see coversLocked). A starting watch admits
// those with the same start revision, and a live watch admits those that have missed none of its
// events. A watch in any other state admits none, because the history that it is reading could be
// compacted.
//
// An upstream watch ends (endLocked) in any state when its last subscription leaves, when the
// member cancels it, when it fails with an error that any member would return, or when mergeLocked
// moves its subscriptions to a live watch.
//
// # States of a subscription
//
//   - Unconfirmed: the subscription is attached, but the client has not been told that its watch
//     exists. It is confirmed when the member creates the upstream watch. If the subscription
//     joined too late for that, it is confirmed by a probe, which is a second watch that is created
//     and immediately canceled (see joinLocked). The probe makes the member check the caller's
//     current permissions and report the current revision.
//   - Confirmed: the subscription receives events.
//   - Lagging: the client's queue was full, so the subscription was detached. Once the client has
//     caught up, resume attaches it again at its next revision.
//
// # Invariants
//
//   - s.upstream == u if and only if s is in u.subscriptions.
//   - u has passed on all events below u.next, and s has received, or does not want, all events
//     below s.next. Events below s.next are filtered out, so moving a subscription to another
//     upstream watch, or a watch to another member, creates no duplicates.
//   - A subscription attaches only to an upstream watch that has not passed the first revision that
//     it needs, so it misses no event.
//   - An unconfirmed subscription receives no events. If events that it needs arrive first,
//     deliverLocked attaches it to another upstream watch.
//   - The fragments of a response are buffered until the last one arrives. A subscriber receives
//     either all of them or none.
//
// # Ownership and locking
//
// Each upstream watch has one goroutine (run) that sends its requests and makes its state
// transitions, and a helper goroutine that receives from the member. Other goroutines attach and
// detach subscriptions, and add queries.
//
// mu guards every upstreamWatch and every subscription. Methods whose names end in Locked, and the
// methods of subscriber, are called with mu held. All other methods acquire mu themselves.
// Subscribers must not block, so a clientWatch only queues its replies, and a SendPool sends them.
// The lock of a watchStream or of the cache may be acquired while mu is held, but never the
// reverse.
type watches struct {
	endpoints       *endpoints
	namespace       namespace
	log             *slog.Logger
	metrics         *Metrics
	running         sync.WaitGroup
	noLeaderTimeout time.Duration // the constant of the same name, except in tests
	isEager         bool          // Options.EagerProgress

	mu     sync.Mutex
	shared map[watchKey][]*upstreamWatch // a key has several upstream watches while some are catching up
	eager  *eager.Notifier
	closed bool
}

func newWatches(es *endpoints, n namespace, deps Dependencies) *watches {
	ws := &watches{
		endpoints: es, namespace: n, log: deps.Log, metrics: deps.Metrics,
		noLeaderTimeout: noLeaderTimeout, shared: map[watchKey][]*upstreamWatch{},
	}
	ws.eager = eager.NewNotifier(&ws.mu)
	return ws
}

// close cancels all upstream watches and waits for their goroutines.
func (ws *watches) close() {
	defer ws.running.Wait()
	ws.mu.Lock()
	defer ws.mu.Unlock()
	ws.closed = true
	for _, all := range ws.shared {
		for _, u := range all {
			u.cancel()
		}
	}
}

// subscriber receives the responses of an upstream watch. It is implemented by clientWatch,
// cacheGuard and headerRequest.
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
	header []byte // the newest header at the time the subscription was detached
	key    watchKey
}

// fromNow is the value of subscription.next for a watch without a start revision, until a probe has
// returned the member's current revision.
const fromNow = 1<<63 - 1

// attach adds a subscription to an upstream watch that can deliver all events starting at the given
// revision. It creates such a watch if necessary. If the revision is 0, the subscription starts
// after the current revision.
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
	if ws.closed {
		return
	}
	for _, u := range ws.shared[s.key] {
		if u.coversLocked(from) {
			u.admitLocked(s, from)
			return
		}
	}
	ctx, cancel := context.WithCancel(s.key.caller.context(context.Background()))
	u := &upstreamWatch{
		set:           ws,
		key:           s.key,
		cancel:        cancel,
		start:         from,
		subscriptions: map[*subscription]bool{s: true},
		wake:          make(chan struct{}, 1),
	}
	s.upstream = u
	s.next = from
	ws.shared[s.key] = append(ws.shared[s.key], u)
	ws.metrics.memberWatches.Inc()
	ws.running.Go(func() { u.run(ctx) })
}

// coversLocked reports whether u is guaranteed to deliver all events starting at the given
// revision. Revision 0 stands for all events after the current revision.
func (u *upstreamWatch) coversLocked(from int64) bool {
	switch {
	case u.next == 0: // starting
		return from == u.start
	case !u.live: // the history that u is reading could still be compacted
		return false
	case from == 0:
		return u.start <= u.revision // otherwise u is waiting for a future revision
	}
	return from >= u.next
}

// admitLocked adds a subscription that u covers. If the subscription is too late to be confirmed by
// the creation of u, a probe confirms it. The probe checks that the caller still has permission,
// and returns the current revision.
func (u *upstreamWatch) admitLocked(s *subscription, from int64) {
	s.upstream = u
	s.next = from
	u.subscriptions[s] = true
	late := u.next != 0 || from == 0 && u.createSent
	if s.confirmed || !late {
		return
	}
	s.next = cmp.Or(from, fromNow)
	u.joins.add(func(r *response) { u.joinLocked(s, r, from == 0) })
	u.signal()
}

// joinLocked confirms or rejects a subscription based on the response to a probe.
func (u *upstreamWatch) joinLocked(s *subscription, r *response, now bool) {
	switch {
	case s.upstream != u || s.confirmed: // it was detached or confirmed in the meantime
	case r.canceled:
		u.removeLocked(s)
		s.subscriber.rejected(r)
	case !now:
		u.confirmLocked(s, r.header)
	case r.revision < u.next: // u has already delivered events after the probe's revision
		s.next = u.next
		u.confirmLocked(s, u.header)
	default:
		s.next = r.revision + 1
		u.confirmLocked(s, r.header)
	}
}

// confirmLocked notifies a subscriber that its watch is created.
func (u *upstreamWatch) confirmLocked(s *subscription, header []byte) {
	s.confirmed = true
	if !s.subscriber.created(header) {
		u.removeLocked(s)
	}
}

// removeLocked removes a subscription from u.
func (u *upstreamWatch) removeLocked(s *subscription) {
	delete(u.subscriptions, s)
	s.upstream = nil
	s.header = u.header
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

// mergeLocked looks for another upstream watch with the same key that is live and not ahead of u.
// If there is one, it moves u's subscriptions there and ends u. If there is none and u is not live,
// mergeLocked requests progress, because the response makes u live. Otherwise several watches that
// all started in the past might never merge.
func (u *upstreamWatch) mergeLocked() {
	all := u.set.shared[u.key]
	if len(all) < 2 || u.next == 0 || len(u.fragments) > 0 || u.progress.any() || u.joins.any() {
		return
	}
	for _, other := range all {
		if other == u || !other.live || other.next > u.next {
			continue
		}
		for s := range u.subscriptions {
			s.upstream = other
			s.next = max(s.next, u.next) // the other watch may not have reached u.next yet
			other.subscriptions[s] = true
		}
		u.subscriptions = nil
		u.endLocked()
		return
	}
	if !u.live && u.opened {
		u.requestProgressLocked(func(*response) {})
	}
}
