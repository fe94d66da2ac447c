package peer

import (
	"sync"

	"go.etcd.io/raft/v3/raftpb"
)

// outStreamMessages is how many messages may wait for one stream; further messages are
// dropped.
const outStreamMessages = 4096

// outStream is one of the two streams to a member, with its queue. The member opens the stream with
// a request, and a new request replaces the previous one.
type outStream struct {
	mu        sync.Mutex
	writer    *streamWriter // nil if the stream is not open; the queue is then empty
	queue     []*raftpb.Message
	signalled bool // wake has been signaled since the last dequeue
}

// streamWriter represents the request that has the stream open. That request's goroutine writes the
// stream.
type streamWriter struct {
	wake     chan struct{} // signaled when the queue becomes non-empty; capacity 1
	replaced chan struct{} // closed when another request opens the stream
}

// isOpen reports whether the member has the stream open.
func (s *outStream) isOpen() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.writer != nil
}

// offer queues a message, unless the stream is not open or the queue is full.
func (s *outStream) offer(m *raftpb.Message) (open, taken bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.writer == nil {
		return false, false
	}
	if len(s.queue) >= outStreamMessages {
		return true, false
	}
	s.queue = append(s.queue, m)
	if !s.signalled {
		s.signalled = true
		s.writer.wake <- struct{}{} // never blocks: the previous signal was received before signalled became false
	}
	return true, true
}

// attach opens the stream, replacing any request that had it open. It drops the queued messages and
// returns their number.
func (s *outStream) attach() (o *streamWriter, lost int) {
	o = &streamWriter{wake: make(chan struct{}, 1), replaced: make(chan struct{})}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.writer != nil {
		close(s.writer.replaced)
	}
	lost = len(s.queue)
	s.writer, s.queue, s.signalled = o, nil, false
	return o, lost
}

// detach closes the stream, unless another request has replaced o. It returns the queued messages,
// which are lost unless the caller sends them.
func (s *outStream) detach(o *streamWriter) (was bool, rest []*raftpb.Message) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.writer != o {
		return false, nil
	}
	rest, s.writer, s.queue, s.signalled = s.queue, nil, nil, false
	return true, rest
}

// dequeue returns the queued messages and uses empty as the new queue. The writer calls it after it
// has received from wake.
func (s *outStream) dequeue(o *streamWriter, empty []*raftpb.Message) []*raftpb.Message {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.writer != o {
		return empty
	}
	all := s.queue
	s.queue, s.signalled = empty, false
	return all
}
