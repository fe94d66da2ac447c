package proxy

import (
	"errors"
	"io"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/base/wire"
)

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
	header := s.shared.detachWithHeader(s.in.Context(), w)
	s.push(newReply(header, id, flag(responseCanceled)))
}

// rejectionTail returns the tail of the response that rejects a create request.
func rejectionTail(reason string) []byte {
	return wire.AppendNonEmpty(flag(responseCreated, responseCanceled), responseReason, reason)
}
