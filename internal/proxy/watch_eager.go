package proxy

// This file implements eager.Stream. The member sends marked notifications to an upstream watch after
// its progress request. The proxy passes them on only to the streams that have requested progress
// themselves, and paces them again, because many streams can share one upstream watch.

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
	lowest := s.lowestProgressLocked()
	if lowest == nil || lowest.revision <= s.notified || !s.reachesLocked(lowest.revision) {
		return true
	}
	if s.bytes.Load() > 0 { // The previous notification may still be queued.
		return false
	}
	s.notified = lowest.revision
	s.push(newReply(lowest.header, s.eagerMode.WatchID(), nil))
	return true
}

// lowestProgressLocked returns the oldest of the latest progress reports of the stream's upstream
// watches, or nil if one has none.
func (s *watchStream) lowestProgressLocked() (lowest *response) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, w := range s.watches {
		if w.upstream == nil || w.upstream.lastProgress == nil {
			return nil
		}
		if r := w.upstream.lastProgress; lowest == nil || r.revision < lowest.revision {
			lowest = r
		}
	}
	return lowest
}
