package proxy

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// maxSharedKeyBytes is the size of the largest key range that is watched on a shared stream. A member
// ends a stream whose request exceeds its limit, which is always higher than this.
const maxSharedKeyBytes = 256 << 10

// upstreamWatch is a watch on a member that several subscribers share. If the member fails, the
// watch resumes on another member at the next undelivered revision. See watches for its states and
// invariants.
type upstreamWatch struct {
	key           watchKey
	stream        *memberStream
	subscriptions map[*subscription]bool
	next          int64       // events before this revision were delivered; 0 until the current revision is known
	lastProgress  *response   // the latest progress response or notification, or nil
	fragments     []*response // fragments of an incomplete response
	rejections    int         // how often members had no room for the watch since it was last open

	opened      bool  // the current member has created the watch
	live        bool  // the watch is open and has caught up, so no compaction can overtake it
	id          int64 // the member's ID for the open watch
	openedAt    int64 // the member's revision when it created the watch
	askedBefore int   // number of progress requests that preceded the create request on the stream
}

// placeLocked adds the watch to a member stream.
func (u *upstreamWatch) placeLocked(ws *watches, key streamKey) {
	if len(u.key.key)+len(u.key.end) > maxSharedKeyBytes {
		key.only = u
	}
	m := ws.streamLocked(key)
	u.stream = m
	m.watches[u] = true
	m.waiting = append(m.waiting, u)
	m.signal()
}

// createLocked asks the member to create the watch at a start revision.
func (u *upstreamWatch) createLocked(start int64) {
	request := &pb.WatchCreateRequest{
		Key: []byte(u.key.key), RangeEnd: []byte(u.key.end), StartRevision: start,
		PrevKv: u.key.prevKV, Fragment: u.key.fragment, ProgressNotify: true,
	}
	if u.key.noPut {
		request.Filters = append(request.Filters, pb.WatchCreateRequest_NOPUT)
	}
	if u.key.noDel {
		request.Filters = append(request.Filters, pb.WatchCreateRequest_NODELETE)
	}
	m := u.stream
	u.askedBefore = m.asked
	m.createLocked(request, func(r *response) {
		switch {
		case m.watches[u] && r.canceled:
			u.rejectedLocked(r)
		case m.watches[u]:
			u.createdLocked(r, start)
		case !r.canceled: // the watch has ended in the meantime
			m.cancelLocked(r.id)
		}
	})
}

// createdLocked handles the response to a create request with the given start revision.
func (u *upstreamWatch) createdLocked(r *response, start int64) {
	m := u.stream
	ws := m.set
	if u.next == 0 {
		u.next = r.revision + 1
	}
	needsHistory := u.next <= r.revision
	if needsHistory && start == 0 && u.mergeTargetLocked() == nil {
		m.cancelLocked(r.id)
		u.createLocked(u.next)
		return
	}
	u.opened = true
	u.live = !needsHistory
	u.id = r.id
	u.openedAt = r.revision
	u.rejections = 0
	m.byID[u.id] = u
	ws.shared[u.key] = append(ws.shared[u.key], u)
	for s := range u.subscriptions {
		if s.confirmed {
			continue
		}
		s.confirmed = true
		s.next = u.next
		if !s.subscriber.created(r.header) {
			u.removeLocked(s)
		}
	}
	u.mergeLocked()
	u.endIfUnusedLocked()
	if u.opened && !u.live {
		ws.catchingUp[u] = true
		ws.scheduleRetryLocked()
	}
}

// rejectedLocked handles the rejection of a create request. If the member has no room for the
// watch, its stream stops growing, and the watch tries other streams, which may reach other members.
//
// A member has more room for a watch with a start revision, which may come from a failed member. But it
// ends the whole stream if that room is exhausted too, so such attempts use separate streams.
func (u *upstreamWatch) rejectedLocked(r *response) {
	m := u.stream
	if r.exhausted() {
		m.capacity = len(m.watches) - 1
		u.rejections++
		key := m.key
		key.resuming = u.next > 0
		if key != m.key || u.rejections < m.set.endpoints.healthy() {
			delete(m.watches, u)
			m.endIfUnusedLocked()
			u.placeLocked(m.set, key)
			return
		}
	}
	u.canceledLocked(r)
}

// closeLocked removes the watch from its member. That is also necessary after the member has canceled
// it, because the member would otherwise keep its ID and ignore the stream's progress requests.
func (u *upstreamWatch) closeLocked() {
	if !u.opened {
		return
	}
	u.opened = false
	u.live = false
	u.fragments = nil
	u.stream.cancelLocked(u.id)
	removeFrom(u.stream.set.shared, u.key, u)
	delete(u.stream.set.catchingUp, u)
}

// endIfUnusedLocked ends the watch if it has no subscriptions. It may be called more than once.
func (u *upstreamWatch) endIfUnusedLocked() {
	m := u.stream
	if len(u.subscriptions) > 0 || !m.watches[u] {
		return
	}
	u.closeLocked()
	delete(m.watches, u)
	m.set.metrics.memberWatches.Dec()
	m.endIfUnusedLocked()
}

// handleLocked processes a response to the open watch.
func (u *upstreamWatch) handleLocked(r *response) {
	switch {
	case r.canceled:
		u.canceledLocked(r)
	case r.fragment:
		u.fragments = append(u.fragments, r)
	case r.events > 0:
		u.fragments = append(u.fragments, r)
		u.deliverLocked()
	default:
		u.progressedLocked(r)
		for s := range u.subscriptions {
			// skip a subscription that has newer events from a member that was ahead
			if s.key.progress && s.from <= r.revision && s.next <= r.revision+1 {
				s.subscriber.events(r, false)
			}
		}
	}
	u.mergeLocked()
}

// canceledLocked passes a cancellation to the subscribers and ends the upstream watch. Subscribers
// that need none of the compacted revisions get another upstream watch instead.
func (u *upstreamWatch) canceledLocked(r *response) {
	for s := range u.subscriptions {
		u.removeLocked(s)
		switch {
		case r.compact == 0 || s.next < r.compact:
			s.subscriber.rejected(r)
		case s.subscriber.lost(nil):
			u.stream.set.attachLocked(s, s.next, false)
		}
	}
	u.endIfUnusedLocked()
}

// progressedLocked records that all events up to the response's revision have arrived.
func (u *upstreamWatch) progressedLocked(r *response) {
	u.next = max(u.next, r.revision+1)
	u.lastProgress = r
	u.caughtUpLocked()
}

func (u *upstreamWatch) caughtUpLocked() {
	if !u.live {
		u.live = true
		delete(u.stream.set.catchingUp, u)
	}
}

// deliverLocked delivers a complete response, with all of its fragments, to the subscribers.
func (u *upstreamWatch) deliverLocked() {
	fragments := u.fragments
	u.fragments = nil
	first := fragments[0].first
	last := fragments[len(fragments)-1].last
	if last >= fragments[len(fragments)-1].revision {
		u.caughtUpLocked()
	}
	passed := 0
	for s := range u.subscriptions {
		switch {
		case s.next > last:
		case s.passLocked(fragments):
			s.next = last + 1
			passed++
		default: // lagging: resume at these events, because earlier revisions may be compacted before it resumes
			s.next = max(s.next, first)
			u.removeLocked(s)
		}
	}
	u.stream.set.metrics.events.Add(float64(passed))
	u.next = max(u.next, last+1)
	u.endIfUnusedLocked()
}

// passLocked passes the fragments of a response to the subscriber, and reports whether the
// subscriber stays attached.
func (s *subscription) passLocked(fragments []*response) bool {
	for i, r := range fragments {
		if !s.subscriber.events(r, i == 0) {
			return false
		}
	}
	return true
}
