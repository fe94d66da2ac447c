package proxy

import (
	"cmp"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/base/wire"
	"kvd/internal/state/mvcc"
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
	next          int64         // events before this revision were delivered; 0 until the current revision is known
	lastProgress  *response     // the latest progress response or notification, or nil
	fragments     []*response   // fragments of an incomplete response
	rejections    int           // how often members had no room for the watch since it was last open
	standby       *subscription // keeps a successor open on a live stream; see leaveHistoryLocked

	opened bool  // the current member has created the watch
	live   bool  // the watch is open and has caught up, so no compaction can overtake it
	id     int64 // the member's ID for the open watch
}

// placeLocked moves a closed watch to a live stream or a history stream.
func (u *upstreamWatch) placeLocked(ws *watches, history bool) {
	if u.stream != nil {
		delete(u.stream.watches, u)
	}
	key := streamKey{caller: u.key.caller, progress: u.key.progress, history: history}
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
	m.createLocked(request, func(r *response) {
		switch {
		case m.watches[u] && r.canceled:
			u.rejectedLocked(r)
		case m.watches[u]:
			u.createdLocked(r)
		case !r.canceled: // the watch has ended in the meantime
			m.cancelLocked(r.id)
		}
	})
}

// createdLocked handles the response to a successful create request.
func (u *upstreamWatch) createdLocked(r *response) {
	m := u.stream
	ws := m.set
	u.next = cmp.Or(u.next, r.revision+1)
	needsHistory := u.next <= r.revision
	if needsHistory && !m.key.history && u.mergeTargetLocked() == nil {
		m.cancelLocked(r.id)
		u.placeLocked(ws, true)
		return
	}
	u.opened = true
	u.live = !needsHistory
	u.id = r.id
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
	if mvcc.IsFromSuccessor(u.next, r.revision) { // A live stream does not tell the member the start revision.
		u.resetLocked(r)
	}
	u.mergeLocked()
	u.endIfUnusedLocked()
	if u.opened && m.key.history {
		ws.catchingUp[u] = true
		ws.scheduleRetryLocked()
	}
}

// resetLocked tells the subscribers that all revisions before the response's are compacted, as a member does if a
// watch starts at a revision of a successor that has been given up.
func (u *upstreamWatch) resetLocked(r *response) {
	compacted := &response{
		header: r.header, revision: r.revision, canceled: true, compact: r.revision,
		tail: wire.AppendInt(flag(responseCanceled), responseCompact, uint64(r.revision)),
	}
	for s := range u.subscriptions {
		u.removeLocked(s)
		s.subscriber.rejected(compacted)
	}
}

// rejectedLocked handles the rejection of a create request. If the member has no room for the
// watch, its stream stops growing, and the watch tries other streams, which may reach other members.
// It uses history streams if it can, because a member has more room for watches with a start revision.
func (u *upstreamWatch) rejectedLocked(r *response) {
	m := u.stream
	if r.exhausted() {
		m.full = true
		u.rejections++
		history := u.next > 0
		if history != m.key.history || u.rejections < m.set.endpoints.healthy() {
			u.placeLocked(m.set, history)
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
	u.stream.full = false
	if u.standby != nil {
		u.stream.set.detachLocked(u.standby)
		u.standby = nil
	}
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
			u.stream.set.attachLocked(s, s.next)
		}
	}
	u.endIfUnusedLocked()
}

// progressedLocked records that all events up to the response's revision have arrived.
func (u *upstreamWatch) progressedLocked(r *response) {
	u.next = max(u.next, r.revision+1)
	u.lastProgress = r
	u.live = true
}

// deliverLocked delivers a complete response, with all of its fragments, to the subscribers.
func (u *upstreamWatch) deliverLocked() {
	fragments := u.fragments
	u.fragments = nil
	first := fragments[0].first
	last := fragments[len(fragments)-1].last
	if last >= fragments[len(fragments)-1].revision {
		u.live = true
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
