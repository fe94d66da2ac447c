package proxy

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/state/watch/eager"
	"kvd/internal/transport/rpc"
)

// watchStream is a client's Watch stream. The fields used for every event come first. With a
// thousand streams, their state does not fit in the CPU cache, and each cache line that an event
// touches is a significant part of its cost.
type watchStream struct {
	mu      sync.Mutex
	queue   []*reply
	bytes   atomic.Int64 // bytes queued or being sent; increased only under mu
	sender  rpc.Sender   // signaled when the queue grows or the stream fails
	awaited atomic.Bool  // a lagging watch or the receive goroutine is waiting for space in the queue
	closed  bool         // sending has ended; only s.turn uses it
	spare   []*reply     // an emptied queue, kept for reuse; only s.turn uses it
	failure atomic.Pointer[error]
	stall   rpc.StallDetector
	in      rpc.Stream
	limit   int64 // the queue is full when s.bytes reaches this value

	shared  *watches
	caller  identity
	watches map[int64]*clientWatch
	nextID  int64
	lagging []*clientWatch // watches that are detached until the queue has space
	ended   chan error     // capacity 1; receives the error that ended sending
	read    chan struct{}  // capacity 1; signals that the queue has space

	eagerMode eager.Mode

	// watches.mu guards the remaining fields.
	requests []progressRequest
	reported int64 // the revision of the latest progress message of any kind
	notified int64 // the revision of the latest one that concerned the whole stream
}

// clientWatch is one watch of a client. As in watchStream, the fields used for every event come
// first.
type clientWatch struct {
	stream *watchStream
	id     int64
	subscription

	requestedID int64         // the ID that the client requested, or 0
	responded   chan struct{} // closed when the response to the create request is queued
}

// created implements subscriber. It rejects the watch if the requested ID is in use.
func (w *clientWatch) created(header []byte) bool {
	defer close(w.responded)
	if !w.stream.assignID(w) {
		w.stream.push(newReply(header, -1, rejectionTail("mvcc: duplicate watch ID provided on the WatchStream")))
		return false
	}
	w.stream.push(newReply(header, w.id, flag(responseCreated)))
	return true
}

// rejected implements subscriber.
func (w *clientWatch) rejected(r *response) {
	if !w.confirmed {
		w.stream.push(newReply(r.header, -1, r.tail))
		close(w.responded)
		return
	}
	if r.created && r.staleToken() { // the watch had to be recreated on a member
		w.stream.fail(errStaleToken)
		return
	}
	if r.compact == 0 {
		w.stream.forget(w)
	} // otherwise, as on a member, the ID stays in use until the client cancels it
	w.stream.push(newReply(r.header, w.id, r.without(responseCreated)))
}

// errStaleToken ends a stream whose watches cannot be recreated because their token is no longer
// valid. On a direct connection to a member, the watches would have outlived the token. Clients
// open a new stream with a new token and resume where they left off.
var errStaleToken = status.Error(codes.Unavailable,
	"kvd proxy: the watch had to be recreated on a member, but its token is no longer valid; "+
		"watch again with a new token")

// events implements subscriber. If the stream's queue is full, the watch detaches and is reattached
// after the client has caught up.
func (w *clientWatch) events(r *response, first bool) bool {
	tail := r.tail
	if r.events > 0 && r.first < w.next {
		if tail = r.since(w.next); len(tail) == 0 {
			return true
		}
	}
	if r.events == 0 { // a periodic progress notification
		if r.revision < w.stream.reported {
			return true
		}
		w.stream.reported = r.revision
	}
	m := r.same
	if r.sameID != w.id || len(tail) != len(r.tail) {
		m = newReply(r.header, w.id, tail)
	}
	if len(tail) == len(r.tail) {
		r.same = m
		r.sameID = w.id
	}
	return w.stream.offer(w, m, first)
}

// lost implements subscriber.
func (w *clientWatch) lost(err error) bool {
	if err != nil {
		w.stream.fail(err)
	}
	return err == nil
}

// watchStreams tracks the clients' Watch streams, so that they can be ended at shutdown.
type watchStreams struct {
	shared  *watches
	limit   int64         // bytes that may be queued per stream
	stall   time.Duration // see Options.WatchStall
	senders rpc.SendPool

	mu       sync.Mutex
	open     map[*watchStream]bool
	stopping bool
}

func (ss *watchStreams) add(s *watchStream) {
	ss.mu.Lock()
	defer ss.mu.Unlock()
	ss.open[s] = true
	if ss.stopping {
		s.fail(errStopping)
	}
}

func (ss *watchStreams) remove(s *watchStream) {
	ss.mu.Lock()
	defer ss.mu.Unlock()
	delete(ss.open, s)
}

// end fails all streams, including those that are opened later.
func (ss *watchStreams) end() {
	ss.mu.Lock()
	defer ss.mu.Unlock()
	ss.stopping = true
	for s := range ss.open {
		s.fail(errStopping)
	}
}

// serve serves a client's Watch stream.
func (ss *watchStreams) serve(in rpc.Stream) error {
	s := &watchStream{
		shared:  ss.shared,
		limit:   ss.limit,
		in:      in,
		caller:  identityOf(in.Context()),
		watches: map[int64]*clientWatch{},
		ended:   make(chan error, 1),
		read:    make(chan struct{}, 1),

		eagerMode: eager.ModeOf(in.Context(), rpc.Metadata),
	}
	s.sender.Join(&ss.senders, rpc.PeerOf(in.Context()), s.turn)
	defer s.detachAll()
	gone := context.AfterFunc(in.Context(), func() { s.fail(in.Context().Err()) })
	defer gone()
	ss.add(s)
	defer ss.remove(s)
	go func() { // exits when the call ends
		if err := s.receive(); err != nil {
			s.fail(err)
		} // otherwise the client has closed its side but still receives events
	}()
	return s.wait(ss.stall)
}

// turn is the stream's SendPool callback. It sends the queued replies, unless the stream has
// failed.
func (s *watchStream) turn() {
	if s.closed {
		return
	}
	var err error
	if failure := s.failure.Load(); failure != nil {
		err = *failure
	} else {
		err = s.send()
	}
	if err != nil {
		s.closed = true
		s.ended <- err
	}
}

// wait blocks until sending ends or the client has not read for longer than limit. Without the
// limit, a client that stops reading would block a send for as long as the call exists.
func (s *watchStream) wait(limit time.Duration) error {
	err := s.stall.Wait(s.ended, limit)
	if errors.Is(err, rpc.ErrStalled) {
		s.shared.log.Warn("closing a watch stream because its client is not reading", "waited", limit)
		return status.Errorf(codes.Unavailable,
			"kvd proxy: the watch was not read for %v; watch again from the last revision received", limit)
	}
	return err
}

// detachAll detaches all watches of the stream.
func (s *watchStream) detachAll() {
	s.mu.Lock()
	all := s.watches
	s.watches = nil
	s.queue = nil
	s.lagging = nil
	s.mu.Unlock()
	s.shared.mu.Lock()
	s.shared.eager.Remove(s)
	s.requests = nil
	s.shared.mu.Unlock()
	for _, w := range all {
		s.shared.detach(&w.subscription)
	}
	s.shared.metrics.watchers.Sub(float64(len(all)))
}

// send sends the queued replies, and resumes lagging watches as the queue drains.
func (s *watchStream) send() error {
	s.mu.Lock()
	queue := s.queue
	s.queue = s.spare[:0]
	s.mu.Unlock()
	s.spare = nil
	if cap(queue) <= maxSpare {
		s.spare = queue
	}
	for i, m := range queue {
		queue[i] = nil
		s.stall.Begin()
		err := s.in.Send(&m.Message)
		s.stall.End()
		if err != nil {
			return err
		}
		s.bytes.Add(-m.size)
		if s.awaited.Load() {
			s.resumeWaiting()
		}
	}
	if len(queue) == 0 && s.awaited.Load() {
		s.resumeWaiting()
	}
	return nil
}

// maxSpare is the largest queue capacity that is kept for reuse.
const maxSpare = 64

// resumeWaiting wakes the receive goroutine if the queue is not full, and reattaches the lagging
// watches if the queue is less than half full.
func (s *watchStream) resumeWaiting() {
	s.mu.Lock()
	var back []*clientWatch
	if s.bytes.Load() < s.limit/2 {
		back = s.lagging
		s.lagging = nil
	}
	full := s.bytes.Load() >= s.limit
	s.awaited.Store(full || len(s.lagging) > 0)
	s.mu.Unlock()
	if !full {
		select {
		case s.read <- struct{}{}:
		default:
		}
	}
	for _, w := range back {
		s.shared.resume(w)
	}
}

// push queues a reply even if the queue is full.
func (s *watchStream) push(m *reply) {
	s.mu.Lock()
	s.queue = append(s.queue, m)
	s.bytes.Add(m.size)
	s.mu.Unlock()
	s.sender.Ready()
}

// offer queues a response with events. It returns false, and marks the watch as lagging, if the
// queue is full. Only the first fragment of a response can be rejected.
func (s *watchStream) offer(w *clientWatch, m *reply, first bool) bool {
	s.mu.Lock()
	fits := !first || s.bytes.Load() < s.limit
	if fits {
		s.queue = append(s.queue, m)
		s.bytes.Add(m.size)
	} else if s.watches != nil {
		s.lagging = append(s.lagging, w)
		s.awaited.Store(true)
	}
	s.mu.Unlock()
	s.sender.Ready() // also if the queue was full, because it may have drained in the meantime
	return fits
}

// full reports whether the queue is full. If so, the channel s.read is signaled once the queue has
// space.
func (s *watchStream) full() bool {
	if s.bytes.Load() < s.limit {
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.awaited.Store(true)
	return s.bytes.Load() >= s.limit // the queue may have drained in the meantime
}

// fail ends the stream. The client receives the first error.
func (s *watchStream) fail(err error) {
	s.failure.CompareAndSwap(nil, &err)
	s.sender.Ready()
}
