package listen

import (
	"maps"
	"slices"
	"sync"
	"time"
)

// connSet is a set of connections that is safe for concurrent use. The zero value is an empty set.
type connSet[C comparable] struct {
	mu      sync.Mutex
	conns   map[C]struct{}
	emptied chan struct{} // closed when the last connection is removed
}

func (s *connSet[C]) add(c C) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.conns) == 0 {
		s.conns = map[C]struct{}{}
		s.emptied = make(chan struct{})
	}
	s.conns[c] = struct{}{}
}

// remove removes a connection and reports whether it was in the set.
func (s *connSet[C]) remove(c C) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, found := s.conns[c]
	delete(s.conns, c)
	if found && len(s.conns) == 0 {
		close(s.emptied)
	}
	return found
}

func (s *connSet[C]) all() []C {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Keys(s.conns))
}

// awaitEmpty blocks until the set is empty or the time limit passes.
func (s *connSet[C]) awaitEmpty(limit time.Duration) {
	s.mu.Lock()
	emptied := s.emptied
	s.mu.Unlock()
	if emptied == nil {
		return
	}
	select {
	case <-emptied:
	case <-time.After(limit):
	}
}
