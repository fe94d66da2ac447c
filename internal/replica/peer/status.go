package peer

import (
	"log/slog"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/systemd"
)

// peerStatus tracks whether another member is reachable, according to the last attempt on any of its
// connections.
type peerStatus struct {
	logger *slog.Logger // includes the member's ID
	active prometheus.Gauge
	lost   prometheus.Counter

	mu        sync.Mutex
	since     time.Time // when the member became active; zero if it is inactive
	forgotten bool      // the member was removed; later results are ignored
}

func (s *peerStatus) up() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.forgotten || !s.since.IsZero() {
		return
	}
	s.since = time.Now()
	s.active.Set(1)
	s.logger.Info("peer became active")
}

// down records a failure. The argument doing describes the operation that failed.
func (s *peerStatus) down(doing string, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.since.IsZero() {
		s.logger.Debug("peer is still inactive", slog.String("doing", doing), slog.Any("error", err))
		return
	}
	s.since = time.Time{}
	s.active.Set(0)
	s.lost.Inc()
	s.logger.Warn("peer became inactive", systemd.Message(systemd.MessagePeerDown), slog.String("doing", doing), slog.Any("error", err))
}

// forget stops tracking a removed member.
func (s *peerStatus) forget() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.since = time.Time{}
	s.forgotten = true
	s.active.Set(0)
}

func (s *peerStatus) activeSince() time.Time {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.since
}
