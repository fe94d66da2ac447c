package peer

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3/raftpb"
)

// outStreamMessages is how many messages may wait for one stream; further messages are
// dropped.
const outStreamMessages = 4096

// outStream is one of the two streams to a member, with its queue. The member opens the stream with
// a request, and a new request takes over from the previous one.
//
// The member may have given up on the new request, for example while this process was paused, and may
// still be reading the previous one. That request therefore stays open as a standby until the new one
// has lasted for a keepalive interval, and takes over again if the new one ends before then.
type outStream struct {
	mu        sync.Mutex
	writer    *streamWriter // nil if the stream is not open; the queue is then empty
	standby   *streamWriter // sends only keepalives; nil if writer is nil
	queue     []*raftpb.Message
	signalled bool // wake has been signaled since the last dequeue
}

// streamWriter represents a request that has the stream open. That request's goroutine writes the
// stream.
type streamWriter struct {
	wake     chan struct{}      // signaled when the queue becomes non-empty; capacity 1
	cancel   context.CancelFunc // ends the request
	opened   time.Time
	stallsAt atomic.Int64 // when the write in progress times out, as a duration since opened; 0 between writes
}

// stalled reports whether a write has been blocked for WriteTimeout.
func (w *streamWriter) stalled() bool {
	at := w.stallsAt.Load()
	return at != 0 && time.Since(w.opened) >= time.Duration(at)
}

// isOpen reports whether the member has the stream open, and the stream is not stalled.
func (s *outStream) isOpen() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.isOpenLocked()
}

func (s *outStream) isOpenLocked() bool { return s.writer != nil && !s.writer.stalled() }

// offer queues a message, unless the stream is not open or the queue is full. A stalled stream counts
// as not open, so that messages take another way until its connection recovers or is replaced.
func (s *outStream) offer(m *raftpb.Message) (open, taken bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.isOpenLocked() {
		return false, false
	}
	if len(s.queue) >= outStreamMessages {
		return true, false
	}
	s.queue = append(s.queue, m)
	if !s.signalled {
		s.signalled = true
		select {
		case s.writer.wake <- struct{}{}:
		default: // The writer has not yet received a signal from before it was the standby.
		}
	}
	return true, true
}

// attach opens the stream for a request that cancel ends. It drops the queued messages and returns
// their number.
func (s *outStream) attach(cancel context.CancelFunc) (w *streamWriter, lost int) {
	w = &streamWriter{wake: make(chan struct{}, 1), cancel: cancel, opened: time.Now()}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.standby == nil {
		s.standby = s.writer
	} else {
		s.writer.cancel() // Unlike the standby, it has not been confirmed.
	}
	lost = len(s.queue)
	s.writer = w
	s.queue = nil
	s.signalled = false
	return w, lost
}

// confirm ends the standby if w has taken over from it.
func (s *outStream) confirm(w *streamWriter) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.writer == w && s.standby != nil {
		s.standby.cancel()
		s.standby = nil
	}
}

// detach removes a request, and reports whether that has closed the stream. It returns the messages
// that were queued for w, which are lost unless the caller sends them.
func (s *outStream) detach(w *streamWriter) (closed bool, rest []*raftpb.Message) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.standby == w {
		s.standby = nil
	}
	if s.writer != w {
		return false, nil
	}
	rest = s.queue
	s.writer = s.standby
	s.standby = nil
	s.queue = nil
	s.signalled = false
	return s.writer == nil, rest
}

// dequeue returns the queued messages and uses empty as the new queue. The writer calls it after it
// has received from wake.
func (s *outStream) dequeue(w *streamWriter, empty []*raftpb.Message) []*raftpb.Message {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.writer != w {
		return empty
	}
	all := s.queue
	s.queue = empty
	s.signalled = false
	return all
}
