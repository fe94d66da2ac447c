package proxy

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// probeID is the watch ID of a probe: a watch that is created and immediately canceled, only to see
// how the member responds. The upstream watch itself has ID 0.
const probeID = 1

// queryBatch lets several callbacks share one query to a member. Each callback needs a response
// that the member generated after the callback was added. At most one query is in flight. Callbacks
// that are added in the meantime share the next query.
type queryBatch struct {
	waiting  []func(*response) // waiting for the next query
	inFlight []func(*response) // waiting for the response to the current query
	pending  bool              // a query is in flight
}

func (q *queryBatch) add(done func(*response)) { q.waiting = append(q.waiting, done) }

func (q *queryBatch) any() bool { return len(q.inFlight)+len(q.waiting) > 0 }

// begin starts a new batch if one is due, and reports whether the caller must send the query.
func (q *queryBatch) begin() bool {
	if q.pending || len(q.waiting) == 0 {
		return false
	}
	q.inFlight = q.waiting
	q.waiting = nil
	q.pending = true
	return true
}

// restart moves the in-flight callbacks back to waiting, so that the query is repeated on a new
// member.
func (q *queryBatch) restart() {
	q.waiting = append(q.inFlight, q.waiting...)
	q.inFlight = nil
	q.pending = false
}

func (q *queryBatch) complete(r *response) {
	callbacks := q.inFlight
	q.inFlight = nil
	for _, done := range callbacks {
		done(r)
	}
}

// requestProgressLocked registers a callback that receives a progress response. The member
// generates that response after this call, and after sending all earlier events.
func (u *upstreamWatch) requestProgressLocked(done func(*response)) {
	u.progress.add(done)
	u.signal()
}

// signal wakes follow, which sends the pending requests.
func (u *upstreamWatch) signal() {
	select {
	case u.wake <- struct{}{}:
	default:
	}
}

// request resets the per-member state and returns the request that creates the watch on a new
// member. The watch starts at the first revision that has not been delivered.
func (u *upstreamWatch) request() *pb.WatchRequest {
	u.set.mu.Lock()
	defer u.set.mu.Unlock()
	u.fragments = nil
	u.createSent = true
	u.opened = false
	u.live = false
	u.progress.restart()
	u.joins.restart()
	r := u.key.request()
	r.StartRevision = u.start
	r.PrevKv = u.key.prevKV
	r.ProgressNotify = true
	r.Fragment = u.key.fragment
	if u.next != 0 {
		r.StartRevision = u.next
	}
	if u.key.noPut {
		r.Filters = append(r.Filters, pb.WatchCreateRequest_NOPUT)
	}
	if u.key.noDel {
		r.Filters = append(r.Filters, pb.WatchCreateRequest_NODELETE)
	}
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}}
}

// request returns a request to watch the same keys from the current revision.
func (k watchKey) request() *pb.WatchCreateRequest {
	r := &pb.WatchCreateRequest{Key: []byte(k.key)}
	if k.end != "" {
		r.RangeEnd = []byte(k.end)
	}
	return r
}

// probe returns the requests that create a watch and immediately cancel it.
func (k watchKey) probe() []*pb.WatchRequest {
	r := k.request()
	r.WatchId = probeID
	return []*pb.WatchRequest{
		{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}},
		{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: probeID}}},
	}
}

// requests returns the progress and probe requests that are due.
func (u *upstreamWatch) requests() (all []*pb.WatchRequest) {
	u.set.mu.Lock()
	defer u.set.mu.Unlock()
	if !u.opened {
		return nil
	}
	if u.progress.begin() {
		u.progressLate = false
		all = append(all, &pb.WatchRequest{
			RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}},
		})
	}
	if u.joins.begin() {
		all = append(all, u.key.probe()...)
	}
	return all
}

// expireProgress abandons a progress request that has been outstanding since the previous tick. A
// member does not respond to such a request while a watch lags, and the proxy behaves the same way.
func (u *upstreamWatch) expireProgress() {
	u.set.mu.Lock()
	defer u.set.mu.Unlock()
	if u.progressLate {
		u.progress.inFlight = nil
		u.progress.pending = false
	}
	u.progressLate = u.progress.pending
	u.endIfUnusedLocked()
	u.mergeLocked()
}

// completeProgressLocked handles the response to a progress request.
func (u *upstreamWatch) completeProgressLocked(r *response) {
	u.progress.pending = false
	u.progress.complete(r)
	if len(u.progress.waiting) > 0 {
		u.signal()
	}
	u.endIfUnusedLocked()
}

// probedLocked handles a response to a probe.
func (u *upstreamWatch) probedLocked(r *response) {
	if r.created {
		u.joins.complete(r)
	}
	if r.canceled { // a rejected probe is created and canceled in the same response
		u.joins.pending = false
		u.signal()
	}
	u.endIfUnusedLocked()
}
