package proxy

import (
	"errors"
	"io"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/base/wire"
	"kvd/internal/state/watch/eager"
)

// headerTimeout is how long a cancellation waits for a current response header.
const headerTimeout = 500 * time.Millisecond

// receive handles the client's requests until the client closes its side. Like a member, it
// responds to each request before it reads the next, because clients match create responses to
// requests by their order. It stops reading while the stream's queue is full.
func (s *watchStream) receive() error {
	for {
		for s.full() {
			select {
			case <-s.read:
			case <-s.in.Context().Done():
				return s.in.Context().Err()
			}
		}
		var r pb.WatchRequest
		if err := s.in.ReceiveProto(&r); err != nil {
			if errors.Is(err, io.EOF) {
				return nil
			}
			return err
		}
		s.shared.namespace.addPrefix(&r)
		switch u := r.RequestUnion.(type) {
		case *pb.WatchRequest_CreateRequest:
			s.create(u.CreateRequest)
		case *pb.WatchRequest_CancelRequest:
			s.cancel(u.CancelRequest.WatchId)
		case *pb.WatchRequest_ProgressRequest:
			s.progress()
		}
	}
}

func (s *watchStream) create(r *pb.WatchCreateRequest) {
	w := &clientWatch{stream: s, requestedID: r.WatchId, responded: make(chan struct{})}
	w.subscription = subscription{
		subscriber: w, from: r.StartRevision,
		key: watchKey{
			caller:   s.caller,
			key:      string(r.Key),
			end:      string(r.RangeEnd),
			prevKV:   r.PrevKv,
			fragment: r.Fragment,
			progress: r.ProgressNotify,
		},
	}
	for _, f := range r.Filters {
		w.key.noPut = w.key.noPut || f == pb.WatchCreateRequest_NOPUT
		w.key.noDel = w.key.noDel || f == pb.WatchCreateRequest_NODELETE
	}
	s.shared.attach(&w.subscription, r.StartRevision)
	select {
	case <-w.responded:
	case <-s.in.Context().Done():
		s.shared.detach(&w.subscription)
	}
}

// assignID registers a watch under the ID that the client requested, or else under the next free
// ID. It returns false if the requested ID is in use or the stream has ended.
func (s *watchStream) assignID(w *clientWatch) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.watches == nil {
		return false
	}
	wanted := w.requestedID
	if wanted != 0 {
		if s.watches[wanted] != nil {
			return false
		}
	} else {
		for s.watches[s.nextID] != nil {
			s.nextID++
		}
		wanted = s.nextID
		s.nextID++
	}
	w.id = wanted
	s.watches[w.id] = w
	s.shared.metrics.watchers.Inc()
	return true
}

// has reports whether a watch is still registered on the stream.
func (s *watchStream) has(w *clientWatch) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.watches[w.id] == w
}

// forget unregisters a watch and frees its ID.
func (s *watchStream) forget(w *clientWatch) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.watches[w.id] == w {
		delete(s.watches, w.id)
		s.shared.metrics.watchers.Dec()
	}
	s.lagging = slices.DeleteFunc(s.lagging, func(other *clientWatch) bool { return other == w })
}

func (s *watchStream) cancel(id int64) {
	s.mu.Lock()
	w := s.watches[id]
	s.mu.Unlock()
	if w == nil {
		return
	}
	s.forget(w)
	queued := make(chan struct{})
	s.shared.detachWithHeader(w, func(header []byte) {
		s.push(newReply(header, id, flag(responseCanceled)))
		close(queued)
	})
	select {
	case <-queued: // the client's next request may now reuse the ID
	case <-s.in.Context().Done():
	}
}

// detachWithHeader detaches a client's watch and runs the callback exactly once with a current
// response header. If no member responds within headerTimeout, it passes the newest known header.
func (ws *watches) detachWithHeader(w *clientWatch, done func(header []byte)) {
	ws.mu.Lock()
	defer ws.mu.Unlock()
	newest := w.header
	if w.upstream != nil {
		newest = w.upstream.header
	}
	h := &headerRequest{stream: w.stream, done: done}
	h.subscription = subscription{subscriber: h, key: w.key}
	h.late = time.AfterFunc(headerTimeout, func() {
		ws.mu.Lock()
		defer ws.mu.Unlock()
		ws.detachLocked(&h.subscription)
		h.complete(newest)
	})
	ws.attachLocked(&h.subscription, 0)
	ws.detachLocked(&w.subscription)
}

// headerRequest is a subscriber that only needs the header of a member's response, and detaches
// once it has it.
type headerRequest struct {
	subscription
	stream *watchStream
	late   *time.Timer
	done   func(header []byte) // nil after it has been called
}

func (h *headerRequest) complete(header []byte) {
	if done := h.done; done != nil {
		h.done = nil
		h.late.Stop()
		done(header)
	}
}

// created implements subscriber.
func (h *headerRequest) created(header []byte) bool {
	h.complete(header)
	return false
}

// rejected implements subscriber.
func (h *headerRequest) rejected(r *response) { h.complete(r.header) }

// events implements subscriber. It is never called, because the subscriber detaches in created.
func (*headerRequest) events(*response, bool) bool { return false }

// lost implements subscriber.
func (h *headerRequest) lost(err error) bool {
	if err != nil {
		h.stream.fail(err)
	}
	return err == nil
}

// progress handles a progress request. Once every upstream watch of the stream has reported its
// progress, it responds with the lowest revision. As on a member, there is no response while any
// watch lags or is waiting for its start revision.
func (s *watchStream) progress() {
	ws := s.shared
	ws.mu.Lock()
	defer ws.mu.Unlock()
	if ws.isEager && s.eagerMode != eager.Off {
		ws.eager.Requested(s)
	}
	upstreams := map[*upstreamWatch]bool{}
	lagging := false
	s.mu.Lock()
	for _, w := range s.watches {
		upstreams[w.upstream] = true
		lagging = lagging || w.upstream == nil
	}
	s.mu.Unlock()
	if lagging {
		return
	}
	var lowest *response
	left := len(upstreams)
	for u := range upstreams {
		u.requestProgressLocked(func(r *response) {
			if lowest == nil || r.revision < lowest.revision {
				lowest = r
			}
			left--
			if left == 0 && s.reachesLocked(lowest.revision) {
				s.notified = max(s.notified, lowest.revision)
				s.push(newReply(lowest.header, -1, nil))
			}
		})
	}
}

// reachesLocked reports whether a progress response at the given revision is accurate for every
// watch on the stream. Each watch must have started by that revision. The watch must have received
// all events up to the revision, which is not the case if it started lagging after the progress
// request. And the watch must have received no newer events from a member that was further ahead.
func (s *watchStream) reachesLocked(revision int64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, w := range s.watches {
		if w.upstream == nil || w.from > revision || w.next > revision+1 || max(w.next, w.upstream.next) <= revision {
			return false
		}
	}
	return true
}

// rejectionTail returns the tail of the response that rejects a create request.
func rejectionTail(reason string) []byte {
	return wire.AppendNonEmpty(flag(responseCreated, responseCanceled), responseReason, reason)
}
