package proxy

import (
	"context"
	"math"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state/watch/eager"
)

const (
	// progressRetry is the interval at which progress requests to members are repeated. A member ignores
	// one while any watch on the stream is catching up.
	progressRetry = 100 * time.Millisecond
	// progressTimeout is how long the proxy tries to answer a client's progress request.
	progressTimeout = 3 * time.Second
	// maxProgressRequests limits a client stream's unanswered progress requests. Further ones are ignored.
	maxProgressRequests = 1024
	// headerTimeout is how long a cancellation waits for a current response header.
	headerTimeout = 500 * time.Millisecond
)

// revisionQuery asks a member for its current revision. It is never answered if the member fails.
type revisionQuery struct {
	done     chan struct{} // closed when response is set
	response *response
}

// queryLocked returns a query that is sent after this call.
func (m *memberStream) queryLocked() *revisionQuery {
	if m.query == nil {
		m.query = &revisionQuery{done: make(chan struct{})}
		m.signal()
	}
	return m.query
}

// queueProgressLocked queues the revision query and the progress request, if they are due.
func (m *memberStream) queueProgressLocked() {
	if q := m.query; q != nil {
		m.query = nil
		// Every member rejects this request, and includes its revision in the response.
		m.createLocked(&pb.WatchCreateRequest{Key: []byte{1}, RangeEnd: []byte{1}, StartRevision: -1}, func(r *response) {
			q.response = r
			close(q.done)
			m.answerLocked() // etcd can send the progress response first
		})
	}
	// etcd's response to a create request can overtake an earlier progress response, which says nothing
	// about the new watch's history. A history stream therefore creates all of its watches first.
	if m.progressDue && (!m.key.history || m.isSettledLocked()) {
		m.progressDue = false
		m.outbox = append(m.outbox, &pb.WatchRequest{
			RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}},
		})
	}
}

func (m *memberStream) requestProgressLocked() {
	m.progressDue = true
	m.signal()
}

// progressedLocked handles a progress response or an eager notification, which concern the whole stream.
func (m *memberStream) progressedLocked(r *response) {
	for _, u := range m.byID {
		if u.live || r.id == -1 { // Only a response is known to follow the creation of the watch.
			u.progressedLocked(r)
		}
		if m.key.history {
			u.mergeLocked()
		}
	}
	m.answerLocked()
	m.set.eager.Advanced()
}

// answerLocked answers the progress requests that were waiting for this stream.
func (m *memberStream) answerLocked() {
	for s := range m.askers {
		s.answerLocked()
		if len(s.requests) == 0 {
			delete(m.askers, s)
		}
	}
}

// scheduleRetryLocked makes sure that retryProgress runs if anything waits for progress.
func (ws *watches) scheduleRetryLocked() {
	if ws.retry == nil && !ws.closed && len(ws.asking)+len(ws.catchingUp) > 0 {
		ws.retry = time.AfterFunc(progressRetry, ws.retryProgress)
	}
}

// retryProgress requests progress for the clients that wait for it, and for the watches that are
// catching up. Without it, a watch of a quiet key would never become live, and could not be shared.
func (ws *watches) retryProgress() {
	ws.mu.Lock()
	defer ws.mu.Unlock()
	ws.retry = nil
	for u := range ws.catchingUp {
		u.stream.requestProgressLocked()
		u.leaveHistoryLocked()
	}
	now := time.Now()
	for s := range ws.asking {
		s.requests = slices.DeleteFunc(s.requests, func(r progressRequest) bool { return now.After(r.expires) })
		if len(s.requests) == 0 {
			delete(ws.asking, s)
			continue
		}
		s.askLocked()
	}
	ws.scheduleRetryLocked()
}

// progressRequest is a client's progress request. Its response must cover the writes that preceded it,
// but a member's progress response may belong to an earlier request. The query tells them apart.
type progressRequest struct {
	query   *revisionQuery
	start   int64 // the highest start revision of the stream's watches
	expires time.Time
}

// progress handles a progress request. As on a member, there is no response if the stream has no
// watches, or if one of them lags or is waiting for its start revision.
func (s *watchStream) progress() {
	ws := s.shared
	ws.mu.Lock()
	defer ws.mu.Unlock()
	if ws.isEager && s.eagerMode != eager.Off {
		ws.eager.Requested(s)
	}
	m, start := s.askLocked()
	if m == nil || len(s.requests) >= maxProgressRequests {
		return
	}
	s.requests = append(s.requests, progressRequest{m.queryLocked(), start, time.Now().Add(progressTimeout)})
	ws.asking[s] = true
	ws.scheduleRetryLocked()
}

// askLocked requests progress on the member streams that carry the stream's watches. It returns one of
// them and the highest start revision, or nil if there is no watch or one lags.
func (s *watchStream) askLocked() (m *memberStream, start int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, w := range s.watches {
		if w.upstream == nil {
			return nil, 0
		}
		m = w.upstream.stream
		m.askers[s] = true
		m.requestProgressLocked()
		start = max(start, w.from)
	}
	return m, start
}

// answerLocked responds to the progress requests that all of the stream's watches have caught up with.
func (s *watchStream) answerLocked() {
	needed := int64(math.MaxInt64)
	for _, r := range s.requests {
		if r.query.response != nil {
			needed = min(needed, r.query.response.revision)
		}
	}
	reached := s.reachedLocked(needed)
	if reached == nil {
		return
	}
	s.requests = slices.DeleteFunc(s.requests, func(r progressRequest) bool {
		current := r.query.response
		isDone := current != nil && current.revision <= reached.revision
		if isDone && r.start <= current.revision {
			s.reportLocked(reached, -1)
		}
		return isDone
	})
}

// reachedLocked returns the progress that may be reported for the whole stream, or nil if there is
// none at the needed revision or later. That is the lowest progress of the upstream watches. It must
// not be below an earlier report, a start revision or a delivered event, because clients resume after it.
func (s *watchStream) reachedLocked(needed int64) (lowest *response) {
	s.mu.Lock()
	defer s.mu.Unlock()
	needed = max(needed, s.reported)
	for _, w := range s.watches {
		if w.upstream == nil || w.upstream.lastProgress == nil {
			return nil
		}
		if r := w.upstream.lastProgress; lowest == nil || r.revision < lowest.revision {
			lowest = r
		}
		needed = max(needed, w.from, w.next-1)
		if lowest.revision < needed {
			return nil
		}
	}
	return lowest
}

// reportLocked reports progress for the whole stream.
func (s *watchStream) reportLocked(r *response, id int64) {
	s.reported = r.revision
	s.notified = r.revision
	s.push(newReply(r.header, id, nil))
}

// ProgressWatchers implements eager.Stream.
func (s *watchStream) ProgressWatchers() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, w := range s.watches {
		if !w.key.progress {
			return 0
		}
	}
	return len(s.watches)
}

// NotifyProgress implements eager.Stream. If a watch prevents the notification, the next one from its
// member starts another round.
func (s *watchStream) NotifyProgress() (done bool) {
	reached := s.reachedLocked(s.notified + 1)
	if reached == nil {
		return true
	}
	if s.bytes.Load() > 0 { // The previous notification may still be queued.
		return false
	}
	s.reportLocked(reached, s.eagerMode.WatchID())
	return true
}

// detachWithHeader detaches a client's watch and returns a current response header. If no member
// responds within headerTimeout, it returns the latest one that the watch has seen.
func (ws *watches) detachWithHeader(ctx context.Context, w *clientWatch) []byte {
	ws.mu.Lock()
	var m *memberStream
	if w.upstream != nil {
		m = w.upstream.stream
	} else {
		m = ws.streamLocked(streamKey{caller: w.key.caller, progress: w.key.progress})
	}
	q := m.queryLocked()
	ws.detachLocked(&w.subscription)
	ws.mu.Unlock()

	select {
	case <-q.done:
	case <-time.After(headerTimeout):
	case <-ctx.Done():
	}
	ws.mu.Lock()
	defer ws.mu.Unlock()
	if q.response == nil {
		return w.header
	}
	return q.response.header
}
