package peer

import (
	"sync"

	"go.etcd.io/raft/v3/raftpb"
)

// outStreamMessages is how many messages may wait for one stream; further messages are
// dropped.
const outStreamMessages = 4096

// outStream is one of the two streams to a member, with its queue. The member opens the
// stream by a request; a new request replaces the old one.
type outStream struct {
	mu        sync.Mutex
	writer    *streamWriter // nil: the stream is not open, and nothing waits
	queue     []*raftpb.Message
	signalled bool // wake has been sent and not received
}

// streamWriter stands for the request that has the stream open. The goroutine of that
// request writes the stream.
type streamWriter struct {
	wake     chan struct{} // one signal at most: the queue is not empty
	replaced chan struct{} // closed when another request opens the stream
}

// isOpen reports whether the member has the stream open.
func (s *outStream) isOpen() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.writer != nil
}

// offer puts a message into the queue, unless the stream is not open or the queue is
// full.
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
		s.writer.wake <- struct{}{} // this does not block: the last signal was received before signalled became false
	}
	return true, true
}

// attach opens the stream, and replaces the request that had it open. The messages in the
// queue are lost.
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

// detach closes the stream, unless it has been opened again meanwhile. It returns the messages in
// the queue, which are lost unless the writer sends them.
func (s *outStream) detach(o *streamWriter) (was bool, rest []*raftpb.Message) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.writer != o {
		return false, nil
	}
	rest, s.writer, s.queue, s.signalled = s.queue, nil, nil, false
	return true, rest
}

// dequeue returns the queue and puts empty in its place. It is called after a signal of
// wake.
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
